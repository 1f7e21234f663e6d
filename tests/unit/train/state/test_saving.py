"""What a run leaves in its directory when it starts, saves and fails."""

import errno
import json
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path

import numpy as np

from mpidl import checkpoint as ckpt
from mpidl.base.files.lock import LockFile
from mpidl.base.log import route_messages
from mpidl.checkpoint.attempts import note_attempt, read_attempts
from mpidl.checkpoint.file.reader import read_step
from mpidl.checkpoint.restarts import note_restart, read_restarts
from mpidl.checkpoint.retention import PROVISIONAL
from mpidl.config.load import WRITER
from mpidl.data import ShardWriter
from mpidl.errors import ConfigError, DataError
from mpidl.storage import sealed
from mpidl.task import Evaluation
from mpidl.train.state.output_folder import prepare_folder
from mpidl.train.state.position import Position
from mpidl.train.state.saver import Saver
from tests.support.raising import raises
from tests.support.security.keys import keys as keys
from tests.support.training.saved_run import FOLDER, list_steps, prepared, train
from tests.support.training.saved_run import original as original
from tests.support.training.saved_run import saved as saved


def build_saver(trainer):
    """Return the saver of another job with the same components."""
    arguments = trainer.config, trainer.context, trainer.parts, trainer.saver.stateful["average"]
    return Saver(*arguments, [])


def evaluated_at(step, accuracy, loss, **fields):
    last = Evaluation(loss, 22, {"accuracy": accuracy}, accuracy)
    return Position(**{"step": step, "last": last, "evaluated": step} | fields)


def test_a_new_run_keeps_the_checkpoint_of_an_interrupted_first_job():
    names = ["frozen-1.h5", "step-00000000.h5", "step-00000000.h5.sig"]
    for number, (is_provisional, has_best, overwrite) in enumerate(product([0, 1], repeat=3)):
        output = Path(str(number))
        prepare_folder(output, overwrite=False)
        (output / "trackers").mkdir()
        (output / "metrics.jsonl").touch()
        for name in names + [PROVISIONAL] * is_provisional + [ckpt.BEST] * has_best:
            (output / "checkpoints" / name).touch()
        if not overwrite and (has_best or not is_provisional):
            with raises(ConfigError, "--resume,"):
                prepare_folder(output, overwrite)
            assert len(list(output.iterdir())) == 3
            continue
        prepare_folder(output, overwrite)
        kept = [] if overwrite else ["interrupted-1", "trackers", *names]
        assert {path.name for path in output.rglob("*")} == {"checkpoints", *kept}


def test_only_the_root_of_the_locking_job_resets_the_crash_counts(monkeypatch):
    with prepared() as trainer:
        for rank, is_lost, code in product([0, 1], [False, True], [0, errno.EIO]):
            monkeypatch.setattr(LockFile, "is_lost", lambda *_, is_lost=is_lost, **__: is_lost)
            saver = build_saver(trainer)
            saver.context = replace(trainer.context, rank=rank)
            ckpt.forget_attempts(FOLDER)
            note_attempt(FOLDER, 7)
            note_restart(FOLDER / "any")
            with suppress(DataError), saver.finishing_writes():
                if code:
                    raise DataError("") from OSError(code, "")
            assert bool(read_restarts(FOLDER).count) == bool(rank)
            assert read_attempts(FOLDER).count == (rank or is_lost)
            note_restart(FOLDER / "any")
            saver.trust_checkpoint()  # runs in every step, and must leave the file system alone
            assert read_restarts(FOLDER).count


def test_only_an_error_of_all_ranks_waits_for_a_checkpoint(monkeypatch):
    synced = []
    monkeypatch.setattr("mpidl.train.state.saver.sync", synced.append)
    with prepared("checkpoint.mode=async") as trainer, route_messages((said := []).append):
        saver = build_saver(trainer)
        for step, agreed, count in [(8, False, 0), (8, True, 1), (8, True, 1), (9, True, 2)]:
            save = partial(saver.save, at := Position(step), 3, saver.state())
            with raises(DataError), saver.finishing_writes(), saver.saving_if_failed(at, save):
                raise DataError("", agreed=agreed)
            assert saver.files.save_count == count == len(list_steps()) - 3
        assert synced == [Path("run/metrics.jsonl")] * 2 and "GiB" not in str(said)
        saver.save(Position(10), 3, saver.state())
        saver.save_provisional(Position(11), 3, saver.state())
        assert list_steps()[-2:] == [10, 11]
        saver.files.has_failed = True
        assert not saver.is_current(Position(10))


def test_a_save_returns_before_its_file_exists_only_in_the_asynchronous_mode():
    for mode, written in [("sync", [1]), ("async", [])]:
        with prepared(f"checkpoint.mode={mode}", overwrite=True) as trainer:
            saver = trainer.saver
            with saver.finishing_writes():
                saver.save(Position(1), 3, saver.state())
                assert list_steps() == written  # a background write waits for the next step
            assert list_steps() == [1]


def test_a_resume_links_the_best_model_if_a_crash_has_prevented_that(capsys):
    with prepared(overwrite=True) as trainer:
        saver = trainer.saver
        saver.save(evaluated_at(3, 0.5, 1.0), 3, saver.state())
        for position, best in [
            (evaluated_at(4, 0.5, 0.5, best_score=0.5), 3),  # not a scheduled evaluation
            (evaluated_at(6, 0.5, 1.0, best_score=0.5), 3),
            (evaluated_at(9, 0.25, 0.5, best_score=0.5), 3),
            (evaluated_at(12, 0.5, 0.5, best_score=0.5), 12),
            (evaluated_at(15, 0.75, 2.0, best_score=0.75), 15),
            (evaluated_at(19, 1.0, 0.1, best_score=1.0, evaluated=18), 15),
        ]:
            saver.save_provisional(position, 3, saver.state())
            assert saver.restore()[0].stalled == 0 and read_step(FOLDER / ckpt.BEST) == best
        assert "changes" not in json.loads(Path("run/config.json").read_text())[WRITER]
        saver.select_final(replace(position, best_score=0.75))
        saver.save(replace(position, step=21, best_score=0.75), 3, saver.state())
        assert read_step(FOLDER / ckpt.BEST) == 15  # these weights were not evaluated
        (FOLDER / ckpt.BEST).unlink()
        restore = build_saver(trainer).restore
        save = partial(saver.save, position, 3, saver.state())
        for call, count in [(restore, 1), (restore, 0), (save, 1), (save, 0)]:
            call()
            assert capsys.readouterr().err.count("is missing") == count


def test_a_new_run_checks_its_windows_and_its_labels(monkeypatch):
    with ShardWriter("sorted") as writer:
        writer.append(x=np.random.default_rng(0).random((2000, 1), "f4"), y=np.arange(2000) // 200)
    settings = "data={train='sorted',window_bytes=8000,read_bytes=0} optim={}"
    settings += " train.global_batch=32"
    with raises(ConfigError, setting="data.order"), prepared(settings, overwrite=True):
        pass
    privacy = "privacy.clip=1 privacy.noise=1 privacy.sampling=shuffle"
    with prepared(f"{settings} {privacy}", overwrite=True) as trainer:
        assert "sorted by" not in trainer.said
    monkeypatch.setattr("mpidl.data.loading.training.read_memory_limit", lambda: 100)
    monkeypatch.setattr("mpidl.data.loading.training.grown_steps", lambda *_: 3)
    with raises(ConfigError, setting="data.read_bytes"):
        train("data.order=lanes data.window_bytes=1 data.read_bytes=1000000", overwrite=True)


def test_an_encrypted_model_never_reaches_node_memory(keys, tmp_path, request):
    request.addfinalizer(sealed._inputs.clear)
    settings = "checkpoint.mode=async security.seal_for=['alice']"
    with prepared(settings, overwrite=True) as trainer:
        trainer.saver.save(Position(1), 3, trainer.saver.state())
        assert list_steps() == [1]  # encryption needs no copy for a background write
    settings = f"checkpoint.memory_steps=1 checkpoint.local={tmp_path}"
    with raises(ConfigError, "node memory", agreed=True), prepared(settings):
        pass
