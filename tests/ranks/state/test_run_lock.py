"""Every way of training locks its directory, and a second job stops on all ranks."""

import shutil
import tempfile
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl import fleet
from mpidl.base.files import lock as lock_file
from mpidl.base.files.lock import LOCK_NAME
from mpidl.checkpoint.lock.job import RunLock
from mpidl.cli.main import main
from mpidl.comm.fault.flight import JOBS_KEPT
from mpidl.errors import RunLockError
from mpidl.train.observers.defaults import default_observers
from mpidl.train.observers.events import Observer
from tests.support.strategies.fleet_loop import make, train
from tests.unit.checkpoint.other_job import snapshot, write_active_lock, write_lock

pytestmark = pytest.mark.mpi
X = np.random.default_rng(0).normal(size=(80, 3))
SETTINGS = {"model": {"name": "mlp", "hidden": [4]}, "epochs": 1, "verbose": False}


@pytest.fixture
def folder(context):
    path = Path(context.on_root(tempfile.mkdtemp, "creating a folder", str))
    yield path
    context.barrier()
    context.on_root(lambda: shutil.rmtree(path), "cleaning up")


@pytest.fixture
def run(folder, context):
    run = mpidl.fit(X, X[:, 0] > 0, output=folder / "run", **SETTINGS)
    context.barrier()
    assert not (run.path / LOCK_NAME).exists()
    context.barrier()
    return run


def lock_and_snapshot(directory, context):
    context.barrier()
    context.on_root(lambda: write_active_lock(directory), "locking")
    return snapshot(directory.parent)


@pytest.mark.ranks(1, 2)
def test_a_second_job_changes_nothing(run, folder, context, capsys):
    before = lock_and_snapshot(run.path, context)
    settings = str(run.path / "run.toml")
    for attempt in (
        lambda: run.fit(epochs=1, verbose=False),
        lambda: mpidl.fit(X + 1, X[:, 1] > 0, output=run.path, overwrite=True, **SETTINGS),
        lambda: mpidl.Trainer(mpidl.load_config(settings)),
        lambda: mpidl.Trainer(mpidl.load_config(settings), observers=[]),
    ):
        with pytest.raises(RunLockError, match="job 4711"):
            attempt()
    for options in ([], ["--resume"], ["--auto-resume"], ["--overwrite"]):
        capsys.readouterr()
        assert main(["train", settings, *options]) == 1
        assert capsys.readouterr().err.count("job 4711") == context.is_root
    assert snapshot(folder) == before


@pytest.mark.ci("model.weights-run")
@pytest.mark.slow
@pytest.mark.parametrize("output", ["run", "new/run"])
@pytest.mark.parametrize("setting", ["data.validation", "model.weights"])
def test_rejected_input_changes_nothing(run, folder, context, capsys, output, setting):
    if context.is_root:
        np.savez(folder / "wide.npz", x=np.tile(X, 2), y=(X[:, 0] > 0).astype(int))
        for job in range(JOBS_KEPT):
            (run.path / "flight" / f"2000-{job}").mkdir()
    context.barrier()
    assert main(["shard", str(folder / "wide.npz"), "--out", str(folder / "wide")]) == 0
    context.barrier()
    before = snapshot(folder)
    context.barrier()
    capsys.readouterr()
    settings = ["--set", f"train.output={folder / output}", "--set", f"{setting}={folder / 'wide'}"]
    assert main(["train", str(run.path / "run.toml"), "--overwrite", *settings]) == 1
    assert capsys.readouterr().err.count("mpidl: error") == context.is_root
    assert snapshot(folder) == before


class Takeover(Observer):
    """Lets another job take over the directory after the first step."""

    def __init__(self, directory):
        self.directory, self.before = directory, None

    def step_finished(self, record):
        if self.before is None:
            write_lock(self.directory)
            self.before = snapshot(self.directory / "checkpoints")
            self.metrics = (self.directory / "metrics.jsonl").read_bytes()


@pytest.mark.slow
@pytest.mark.ranks(1, 2)
@pytest.mark.parametrize("mode", ["sync", "async"])
def test_a_job_that_lost_its_lock_writes_no_checkpoint(run, context, mode, monkeypatch):
    monkeypatch.setattr(lock_file, "HEARTBEAT_SECONDS", 600.0)  # else rank 0 may notice it alone
    settings = ["train.epochs=3", f"checkpoint.mode={mode}"]
    takeover = Takeover(run.path)
    config = mpidl.load_config(run.path / "run.toml", settings)
    trainer = mpidl.Trainer(config, observers=[takeover] if context.is_root else [])
    trainer.prepare(auto_resume=True)
    with pytest.raises(RunLockError, match="taken over"):
        trainer.run()
    trainer.close()
    if context.is_root:
        assert snapshot(run.path / "checkpoints") == takeover.before


def test_a_job_that_was_suspended_writes_no_metrics(run, context, monkeypatch):
    if context.is_root:  # the error is raised on rank 0 alone, which aborts a larger job
        monkeypatch.setattr(lock_file, "STALE_SECONDS", 0.0)
        settings = ["train.epochs=3", "train.global_batch=8"]
        config, alone = mpidl.load_config(run.path / "run.toml", settings), context.alone()
        takeover = Takeover(run.path)
        observers = [*default_observers(config, alone), takeover]
        trainer = mpidl.Trainer(config, alone, observers=observers)
        trainer.prepare(overwrite=True)
        with pytest.raises(RunLockError, match="taken over"):
            trainer.run()
        trainer.close()
        assert trainer.position.step == 2
        assert (run.path / "metrics.jsonl").read_bytes() == takeover.metrics


@pytest.mark.ranks(2, 3)
def test_a_new_rank_0_inherits_the_lock(folder, context):
    lock = RunLock(folder)
    lock.acquire(context)
    survivors = context.select(int(context.is_root))
    if not context.is_root:
        lock.acquire(survivors)  # although the former rank 0 still looks alive
    context.barrier()
    assert lock_file.has_lost_lock(folder) == context.is_root
    context.barrier()
    lock.release()


@pytest.mark.core("False")
@pytest.mark.ci
@pytest.mark.parametrize("in_run", [False, True])
def test_a_second_fleet_loop_can_read_but_not_train(folder, context, in_run):
    directory = folder / "loop"
    if in_run and context.is_root:
        (directory / "checkpoints").mkdir(parents=True)
        (directory / "config.json").touch()
    context.barrier()
    fleet.init()
    first = make()
    saved = first.save(directory)
    assert (directory / LOCK_NAME).exists()
    before = lock_and_snapshot(directory, context)
    second = make()
    assert second.resume(directory).path == saved
    for attempt in (
        lambda: second.step(0.1, count=0),
        lambda: second.save(directory),
        lambda: first.save(directory, 7),
    ):
        with pytest.raises(RunLockError, match="job 4711"):
            attempt()
    assert snapshot(folder) == before
    third = make()  # a named file is a starting point, not the same run
    third.resume(saved)
    train(third, [0], context.rank)


def test_a_second_torch_loop_can_read_but_not_train(folder, context, request):
    torch = pytest.importorskip("torch")
    import mpidl.torch as hvd

    def make_state():
        model = torch.nn.Linear(2, 2)
        optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1))
        return hvd.State(directory, model=model, optimizer=optimizer)

    def step(state):
        state.model(torch.ones(2)).sum().backward()
        state.optimizer.step()

    directory = folder / "loop"
    hvd.init()
    request.addfinalizer(hvd.shutdown)
    first = make_state()
    assert not first.restore() and not directory.exists()
    step(first)
    context.barrier()
    assert (directory / LOCK_NAME).exists()
    first.commit()
    before = lock_and_snapshot(directory, context)
    second = make_state()
    assert second.restore()
    for attempt in (lambda: step(second), second.commit, first.commit):
        with pytest.raises(RunLockError, match="job 4711"):
            attempt()
    assert snapshot(folder) == before
