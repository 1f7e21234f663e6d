"""Every file of a copy is verified exactly once, whichever threads or jobs write its pieces."""

from __future__ import annotations

import numpy as np
import pytest

from mpidl.data.staging.receiver import CopyTask
from mpidl.data.staging.store import Store, describe_original
from mpidl.data.storage.staged_copy import PIECE
from tests.support.threads import TIMEOUT, Pause, in_thread


@pytest.fixture
def copying(make_dataset, tmp_path):
    """Return a started task for a single file of two pieces, and the files it has verified."""
    original = describe_original(str(make_dataset(5000, shards=1)[0]))
    reservation, verified = Store(str(tmp_path / "local")).hold(original), []
    task = CopyTask(reservation, original, "node", lambda file, path: verified.append(file))
    assert len(task.copy.stream) == 2
    task.start()
    return task, verified


def write_piece(task, piece):
    task.write(piece, piece + 1, np.zeros(PIECE, np.uint8))


def test_a_piece_written_twice_does_not_complete_the_file(copying, monkeypatch):
    task, verified = copying
    pause = Pause()
    monkeypatch.setattr(task, "_path", pause.before(task._path))
    slow_write = in_thread(write_piece, task, 0)
    pause.wait_reached()
    write_piece(task, 0)
    pause.resume.set()
    slow_write.result(TIMEOUT)
    task.close()
    assert verified == []


def test_a_file_is_verified_if_another_job_wrote_some_pieces(copying):
    task, verified = copying
    task.copy.present[0] = 1  # by a job that was suspended, and has been resumed
    write_piece(task, 1)
    task.close()
    assert verified == [0] and task.copy.is_complete
