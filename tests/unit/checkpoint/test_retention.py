"""Drawn sequences of saves, crashes and resumes leave the files that a dictionary predicts."""

import errno
import os
import random

import numpy as np
import pytest

from mpidl.checkpoint import restarts, retention
from mpidl.checkpoint.retention import BEST, SCHEDULED_BEST, checkpoint_path
from mpidl.errors import CheckpointError
from mpidl.storage import signature_path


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
            restarts.note_attempt(tmp_path, steps[-1])
            continue
        with pytest.raises(CheckpointError):
            restarts.note_attempt(tmp_path, steps[-1])
        restarts.forget_attempts(tmp_path)
        steps.clear()


@pytest.mark.parametrize("cost", [1, 10, 40])
def test_the_interval_is_the_numerical_optimum(cost):
    intervals = np.linspace(1, 100, 10_000)
    best = intervals[np.argmin(np.expm1((intervals + cost) / 100) / intervals)]
    assert retention.best_interval(cost, 100) == pytest.approx(best, rel=0.006)
