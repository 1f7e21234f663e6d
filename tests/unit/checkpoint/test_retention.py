"""Drawn sequences of saves, crashes and resumes leave the files that a dictionary predicts."""

import errno
import os
import random
from itertools import product
from types import SimpleNamespace

import numpy as np
import pytest

from mpidl.base.files import partial_path
from mpidl.checkpoint import attempts, retention
from mpidl.checkpoint.file.format import DamagedCheckpoint, UntrustedCheckpoint
from mpidl.checkpoint.retention import BEST, SCHEDULED_BEST, checkpoint_path
from mpidl.errors import CheckpointError
from mpidl.storage import signature_path
from tests.support.raising import raises


def read_step(path):
    return int(path.read_text().split()[0]) if path.exists() else -1


def refuse_link(*paths):
    raise OSError(errno.EPERM, "Operation not permitted")


@pytest.mark.parametrize("seed", range(12))
def test_files_and_their_signatures_are_kept_or_set_aside(seed, tmp_path, monkeypatch):
    rng = random.Random(seed)
    keep = 1 + seed % 3
    every = rng.choice([0, 3, 4])
    monkeypatch.setattr(retention, "read_step", read_step)
    if seed % 4 == 3:
        monkeypatch.setattr(os, "link", refuse_link)
    step = rng.choice([0, 10**8 - 5])  # where the names get longer
    saved = {}
    best = None
    aside = []
    for turn in range(20):
        if saved and rng.random() < 0.3:
            source = rng.choice([*retention.list_checkpoints(tmp_path), retention.find(tmp_path)])
            step = read_step(source)
            aside += [saved.pop(later) for later in list(saved) if later > step]
            if step in saved and not source.samefile(checkpoint_path(tmp_path, step)):
                aside.append(saved[step])
            if read_step(tmp_path / BEST) > step:
                aside.append(best)
                best = None
            saved[step] = source.read_text()
            retention.set_aside_later(tmp_path, source, step)
            assert retention.adopt(tmp_path, source, step) == checkpoint_path(tmp_path, step)
        else:
            step += rng.randint(1, 2)
            saved[step] = f"{step} in turn {turn}"
            path = checkpoint_path(tmp_path, step)
            for file in (path, signature_path(path), tmp_path / retention.PROVISIONAL):
                file.write_text(saved[step])
            assert retention.is_only_provisional(tmp_path) == (len(saved) == 1)
            best = rng.choice([best, best, saved[step]])
            retention.retain(path, keep=keep, every=every, best=best == saved[step])
            newest = sorted(saved)[-keep:]
            saved = {n: saved[n] for n in saved if n in newest or (every and n % every == 0)}
        listed = retention.list_checkpoints(tmp_path)
        assert [path.read_text() for path in listed] == [saved[n] for n in sorted(saved)[::-1]]
        assert retention.find(tmp_path).read_text() == (best or saved[step])
    files = {path: path.read_text() for path in tmp_path.iterdir()}
    assert sorted(files.values()) == sorted(2 * [*saved.values(), *aside, *filter(None, [best])])
    assert all(files[signature_path(p)] == text for p, text in files.items() if p.suffix != ".sig")


@pytest.mark.parametrize("scheduled", [-1, 4])
@pytest.mark.parametrize("resumed", [2, 4, 7])
def test_a_resume_undoes_the_choice_of_a_final_step(scheduled, resumed, tmp_path, monkeypatch):
    monkeypatch.setattr(retention, "read_step", read_step)
    monkeypatch.setattr(retention, "read_best_score", lambda _: None if scheduled < 0 else 1)
    if scheduled > 0:
        (tmp_path / BEST).write_text(str(scheduled))
    final = checkpoint_path(tmp_path, 7)
    for path in (final, signature_path(final)):
        path.write_text("7")
    for _ in range(2):  # as after a crash
        retention.link_final_as_best(final)
        assert [read_step(tmp_path / name) for name in (BEST, SCHEDULED_BEST)] == [7, scheduled]
    retention.set_aside_later(tmp_path, checkpoint_path(tmp_path, resumed), resumed)
    for _ in range(2):
        retention.restore_scheduled_best(tmp_path, resumed)
        assert read_step(tmp_path / BEST) == (scheduled if scheduled <= resumed else -1)
        assert not (tmp_path / SCHEDULED_BEST).exists()
    assert scheduled > 0 or not signature_path(tmp_path / BEST).exists()


def test_five_jobs_without_a_new_highest_step_are_the_limit(tmp_path):
    rng = random.Random(0)
    steps = []
    for _ in range(100):
        steps.append(rng.randrange(-1, 4))
        if len(steps) - steps.index(max(steps)) <= 5:
            attempts.note_attempt(tmp_path, steps[-1])
            continue
        with pytest.raises(CheckpointError):
            attempts.note_attempt(tmp_path, steps[-1])
        attempts.forget_attempts(tmp_path)
        steps.clear()


@pytest.mark.parametrize("cost", [1, 10, 40])
def test_the_interval_is_the_numerical_optimum(cost):
    intervals = np.linspace(1, 100, 10_000)
    best = intervals[np.argmin(np.expm1((intervals + cost) / 100) / intervals)]
    assert retention.best_interval(cost, 100) == pytest.approx(best, rel=0.006)
    assert retention.best_interval(199 + cost, 100) == 100
    assert retention.best_interval(200 - cost / 100, 100) == pytest.approx(800 / 9, rel=0.002)


def test_the_newest_usable_checkpoint_is_loaded_and_the_lost_steps_are_counted(
    tmp_path, monkeypatch
):
    def read(path):
        step = retention.step_in_name(path)
        if error := {"damaged": DamagedCheckpoint, "unsigned": UntrustedCheckpoint}.get(
            kinds[step]
        ):
            raise error("unusable", file=path, remedy=kinds[step])
        return SimpleNamespace(meta=SimpleNamespace(step=step - (kinds[step] == "renamed")))

    monkeypatch.setattr(retention, "read_checkpoint", read)
    for remedy in ("without --resume", "--resume-from"):
        with raises(CheckpointError, remedy):
            retention.load_latest(tmp_path, print)
        (tmp_path / BEST).touch()
    steps = 12, 7, 3
    for step in steps:
        checkpoint_path(tmp_path, step).touch()
    for drawn in product(["intact", "damaged", "unsigned", "renamed"], repeat=3):
        kinds = dict(zip(steps, drawn, strict=True))
        said = []
        if "intact" in drawn:
            step = retention.load_latest(tmp_path, said.append).meta.step
            assert step == steps[drawn.index("intact")]
            assert f" {12 - step} step" in said[-1] if step < 12 else not said
        else:
            with raises(CheckpointError, "unsigned" if "unsigned" in drawn else "without --resume"):
                retention.load_latest(tmp_path, said.append)


@pytest.mark.parametrize("has_links", [True, False])
def test_a_file_of_another_run_is_adopted_with_its_frozen_weights(has_links, tmp_path, monkeypatch):
    if not has_links:
        monkeypatch.setattr(os, "link", refuse_link)
    sources = [tmp_path / BEST, tmp_path / "frozen-1.h5"]
    monkeypatch.setattr(retention, "frozen_files", lambda _: sources[1:])
    folder = tmp_path / "run" / "checkpoints"
    for text in "abcd":
        for path in sources:
            path.unlink(missing_ok=True)
            path.write_text(text)
        adopted = retention.adopt(folder, sources[0], 5)
        partial_path(folder / BEST).write_text("of a killed job")
        for _ in range(2):
            retention.link_best(adopted)
            assert retention.find(folder.parent).samefile(sources[0]) == has_links
    suffixes = {".superseded": "a", ".superseded-2": "b", ".superseded-3": "c"}
    expected = {adopted.name + suffix: text for suffix, text in suffixes.items()}
    expected |= dict.fromkeys([adopted.name, BEST, "frozen-1.h5"], "d")
    assert {path.name: path.read_text() for path in folder.iterdir()} == expected


def test_the_best_is_durable_before_older_files_are_deleted(tmp_path, monkeypatch):
    synced = []
    paths = [checkpoint_path(tmp_path, step) for step in (1, 2, 3)]
    monkeypatch.setattr(
        retention, "sync", lambda at: synced.append((read_step(at / BEST), paths[0].exists()))
    )
    for step, path in enumerate(paths, 1):
        path.write_text(str(step))
    # Another process has deleted a file since it was listed.
    listed = [*paths[::-1], checkpoint_path(tmp_path, 0)]
    monkeypatch.setattr(retention, "list_checkpoints", lambda _: listed)
    retention.retain(paths[1], keep=2, best=True)
    for path in paths[:0:-1]:
        retention.link_final_as_best(path)
    assert synced == [(2, True), (3, False), (2, False)]
    monkeypatch.setattr(retention, "read_step", read_step)
    monkeypatch.setattr(retention, "read_best_score", lambda _: None)
    for step, best in [(2, 2), (3, 2), (2, -1)]:  # only an unscored best of that step is deleted
        retention.restore_scheduled_best(tmp_path, step)
        assert [read_step(tmp_path / name) for name in (BEST, SCHEDULED_BEST)] == [best, -1]


def test_the_resumed_file_is_never_set_aside(tmp_path, monkeypatch):
    monkeypatch.setattr(retention, "read_step", read_step)
    paths = [checkpoint_path(tmp_path, 9), tmp_path / BEST]
    assert list(map(retention.step_in_name, paths)) == [9, -1]
    for loaded, other in (paths, paths[::-1]):
        for path in paths:
            path.write_text("9")
        assert retention.set_aside_later(tmp_path, loaded, 5) == [other] and loaded.exists()


def test_only_a_best_model_that_has_existed_is_reported_as_lost(tmp_path, capsys):
    for exists, score in product([False, True], [None, 0.0]):
        if exists:
            (tmp_path / BEST).touch()
        is_lost = retention.warn_if_best_is_lost(checkpoint_path(tmp_path, 1), score)
        assert is_lost == (BEST in capsys.readouterr().err) == (score == 0 and not exists)
