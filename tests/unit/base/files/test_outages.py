"""Which errors are outages, and how long they are retried."""

from __future__ import annotations

import errno
import os
import pickle
import socket
import weakref
from types import FunctionType, SimpleNamespace
from urllib.error import URLError

import pytest

from mpidl.base.files import outages, read_error
from mpidl.base.files.outages import failing_quickly, retry_io, running_job
from mpidl.checkpoint.file.reader import reporting_damage
from mpidl.cluster.work import SavedWork
from mpidl.comm import phases
from mpidl.comm.objects import ErrorRecord
from mpidl.errors import (
    OUTAGE_CODES,
    CheckpointError,
    ConfigError,
    DataError,
    find_errno,
    outage_code,
    wrap,
)
from mpidl.launch.supervisor.notes import JobNotes, note_failure


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    clock.sleep = lambda seconds: setattr(clock, "now", clock.now + max(seconds, 1e-6))
    monkeypatch.setattr(outages, "time", clock)
    monkeypatch.setattr(outages, "_state", outages._ProcessState())
    monkeypatch.setattr(outages, "_jobs", {})
    monkeypatch.delenv("MPIDL_RETRY_SECONDS")
    return clock


def fail(code=errno.ESTALE):
    raise OSError(code, os.strerror(code), "/data")


@pytest.mark.parametrize("code", [*OUTAGE_CODES, errno.ENOENT, errno.EACCES])
def test_wrappers_and_other_ranks_keep_the_cause(code):
    plain = OSError(code, os.strerror(code))
    errors = [
        plain,
        RuntimeError(f"Can't read data (file read failed: errno = {code}, error message = '')"),
        DataError(f"Caught UnreadableError in DataLoader worker process 0.\nOSError: {plain}"),
        read_error(plain, "file"),
    ]
    for error in errors:
        copy = pickle.loads(pickle.dumps(wrap(error, "reading").replace(agreed=True)))
        for each in (error, copy, ErrorRecord.of(copy).error()):
            assert outage_code(each) == (code if code in OUTAGE_CODES else 0)
    assert not outage_code(DataError(f"the label 'errno = {code}, {plain}' is unknown"))


def test_a_job_outlasts_a_minute_with_one_note_and_growing_pauses(clock, capsys):
    times = []
    progress = set()

    def read():
        times.append(clock.now)
        progress.add(phases.progress())  # which the watchdog waits for
        return "data" if clock.now > 60 else fail()

    with running_job(lambda: False):
        assert retry_io(read) == "data"
    assert times[1] < 0.1 and len(progress) == len(times) < 25
    assert capsys.readouterr().err.count("120 s (MPIDL_RETRY_SECONDS)") == 1


def test_the_wait_is_limited(clock, monkeypatch):
    def measure(attempt=fail):
        clock.now = 0.0
        outages._state = outages._ProcessState()
        with pytest.raises(OSError, match="/data"):
            retry_io(attempt)
        return round(clock.now)

    assert measure() == 1
    with running_job(lambda: clock.now > 30):
        assert measure() == 30
    with running_job(lambda: False):
        assert measure() == 120
        assert measure(lambda: retry_io(fail)) < 125
        assert measure(lambda: fail(errno.ENOENT)) == 0
        monkeypatch.setenv("MPIDL_RETRY_SECONDS", "7")
        with failing_quickly():
            assert outages.Backoff().limit == 1
        assert measure() == 7
    monkeypatch.setenv("MPIDL_RETRY_SECONDS", "2 min")
    with pytest.raises(ConfigError), running_job(lambda: False):
        pass


def test_declaring_a_job_again_takes_no_memory():
    owner = set()  # unhashable, as a dataclass is
    for _ in range(3):
        outages.declare_job(owner)
    assert weakref.getweakrefcount(owner) == 1


@pytest.mark.parametrize("module", ["socket", "urllib3.util.connection", "pathlib"])
def test_the_timeout_of_a_connection_is_no_outage(module):
    def time_out(code):
        raise OSError(code, "Connection timed out")

    with pytest.raises(TimeoutError) as caught:
        FunctionType(time_out.__code__, {"__name__": module})(errno.ETIMEDOUT)
    assert bool(outage_code(caught.value)) == (module == "pathlib")
    of_worker = f"Caught URLError in DataLoader worker 0.\n{URLError(caught.value)}"
    assert not outage_code(RuntimeError(of_worker))


def test_no_error_number_means_damage(tmp_path):
    (tmp_path / "step.h5").touch()
    for code in [*errno.errorcode, 666]:
        with pytest.raises(CheckpointError) as caught, reporting_damage(tmp_path / "step.h5"):
            fail(code)
        assert type(caught.value) is CheckpointError and "damaged" not in caught.value.what
        assert find_errno(ErrorRecord.of(caught.value).error()) == code


def test_an_error_of_a_socket_is_no_outage():
    with socket.socket() as unconnected, pytest.raises(OSError, match="connected") as caught:
        unconnected.recv(1)
    assert caught.value.errno in OUTAGE_CODES and not outage_code(caught.value)


@pytest.mark.ci
def test_no_error_number_sets_a_checkpoint_aside(tmp_path, monkeypatch):
    notes = JobNotes(str(tmp_path / "job"))
    monkeypatch.setenv("MPIDL_SAVED", str(notes.path("saved")))
    monkeypatch.setattr(SavedWork, "_list_own", lambda self: [tmp_path, tmp_path])
    for error in [ValueError(), *(OSError(code, "") for code in errno.errorcode)]:
        notes.remove("errno")
        note_failure(wrap(error, "reading"))
        assert SavedWork(notes, None, []).can_fall_back() == isinstance(error, ValueError)
