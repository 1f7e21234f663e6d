"""States that a crashed job has left on its nodes: complete and one's own, or not used."""

from __future__ import annotations

import hashlib
import os
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl import checkpoint as ckpt
from mpidl.checkpoint.attempts import MAX_JOBS, forget_attempts, note_attempt
from mpidl.checkpoint.stores import node_memory
from mpidl.checkpoint.stores.node_memory import NodeStore, file_name
from mpidl.checkpoint.stores.partner import SnapshotKey
from mpidl.errors import CheckpointError, ConfigError
from mpidl.optim import RunState
from tests.support.checkpoints.files import meta


def keep(folder: Path, context: Any, *steps: int) -> None:
    """States of a job of two ranks; that of rank 1 is a copy of the other."""
    for step in steps:
        values = np.full(5000, step, np.float32)
        made = ckpt.select(meta(step), {"parameters": values}, RunState(), context).copy()
        for rank in range(2):
            node_memory.write_snapshot(folder, SnapshotKey(step, 2, rank), made)


def test_the_newest_complete_and_intact_state_is_taken(
    tmp_path: Path, context: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "config.json").touch()  # a run has begun
    folder = node_memory.agree_on_folder(tmp_path, context, str(tmp_path))
    assert folder is not None
    keep(folder, context, 5, 10, 15, 20)
    (folder / file_name(SnapshotKey(20, 2, 1))).unlink()
    damaged = folder / file_name(SnapshotKey(15, 2, 0))
    raw = bytearray(damaged.read_bytes())
    raw[-1] ^= 1
    damaged.write_bytes(raw)
    store = NodeStore(tmp_path, context, str(tmp_path))
    assert store.newest() == 15
    first, *held = store.load(5)
    assert first.meta.step == 10 and len(held) == 2
    assert "step 15" in capsys.readouterr().err
    assert (held[1].pieces[0].values == 10).all()
    assert store.load(10) == []
    other = NodeStore(tmp_path / "none", context)
    assert other.load() == [] and other.newest() == -1


def test_the_folder_of_somebody_else_is_not_used(tmp_path: Path, context: Any) -> None:
    """Anybody can make one in /dev/shm."""
    folder = tmp_path / "state"
    keep(folder, context, 5)
    (tmp_path / "link").symlink_to(folder)
    assert node_memory.list_snapshots(folder) and not node_memory.list_snapshots(tmp_path / "link")
    folder.chmod(0o777)
    assert not node_memory.list_snapshots(folder)
    with pytest.raises(PermissionError):
        keep(folder, context, 6)


def test_the_disk_of_a_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DISK", str(tmp_path))
    assert node_memory.local_disk("") is None and node_memory.local_disk("$DISK") == tmp_path
    for setting, words in ("$NO_DISK/x", "variable NO_DISK"), ("$DISK/x", f"{tmp_path}/x"):
        with pytest.raises(ConfigError, match=words):
            node_memory.local_disk(setting)


def test_states_of_long_ago_are_deleted(tmp_path: Path, context: Any) -> None:
    for name in ("mpidl-state-old", "mpidl-state-new", "other"):
        keep(tmp_path / name, context, 5)
        if name != "mpidl-state-new":
            os.utime(tmp_path / name, (0, 0))
    node_memory.delete_forgotten(tmp_path)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["mpidl-state-new", "other"]


def test_jobs_that_come_no_further_are_not_started_for_ever(tmp_path: Path) -> None:
    for _ in range(MAX_JOBS):
        note_attempt(tmp_path, 20)
    note_attempt(tmp_path, 25)
    for _ in range(MAX_JOBS - 1):
        note_attempt(tmp_path, 20)  # the later state was damaged
    with pytest.raises(CheckpointError, match="step 20"):
        note_attempt(tmp_path, 20)
    forget_attempts(tmp_path)
    note_attempt(tmp_path, -1)


def test_a_snapshot_of_version_1_is_read(tmp_path: Path, context: Any) -> None:
    keep(tmp_path / "states", context, 5)
    path = tmp_path / "states" / file_name(SnapshotKey(5, 2, 0))
    content = path.read_bytes()
    rest = content[48:]
    path.write_bytes(b"mpidlNF1" + content[8:16] + hashlib.sha256(rest).digest() + rest)
    assert node_memory.read_snapshot(path).pieces[0].values.tolist() == [5] * 5000
