"""The lock file of a run directory: exclusion, stale locks, and lost locks."""

import errno
import fcntl
import gc
import hashlib
import itertools
import os
import shutil
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest
from msgspec.structs import replace

from mpidl.base.files import lock as lock_file
from mpidl.base.files.lock import (
    LOCK_NAME,
    LockHolder,
    RunLockError,
    acquire_lock,
    check_unlocked,
)
from mpidl.checkpoint.lock.job import RunLock
from tests.unit.checkpoint.other_job import local_holder, remote_holder, snapshot, write_lock


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setattr(lock_file, "POLL_SECONDS", 0.005)
    return tmp_path / "run"


@pytest.fixture
def short_timeout(monkeypatch):
    monkeypatch.setattr(lock_file, "STALE_SECONDS", 0.1)


@pytest.fixture
def no_waiting(monkeypatch):
    """Fail if a process waits for a heartbeat."""
    monkeypatch.setattr(lock_file, "POLL_SECONDS", None)


def read_holder(directory):
    return LockHolder.parse((directory / LOCK_NAME).read_bytes())


def assert_taken_over(directory, launch="next"):
    lock = acquire_lock(directory, launch)
    assert read_holder(directory).pid == os.getpid() and read_holder(directory).launch == launch
    lock.verify()
    lock.release()
    assert not list(directory.glob(f"{LOCK_NAME}*"))


def test_release_leaves_nothing_behind(run):
    first, second = acquire_lock(run / "a", "x"), acquire_lock(run / "b" / ".." / "a", "y")
    first.release()
    assert read_holder(run / "a").launch == "x"
    second.release()
    assert not run.exists()


def test_a_local_holder_blocks_even_if_suspended_but_not_once_killed(run, monkeypatch, no_waiting):
    monkeypatch.setenv("SLURM_JOB_ID", "4711")
    with local_holder(run, "fork") as process:
        process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, process.pid, os.WSTOPPED)
        before = snapshot(run)
        for attempt in (check_unlocked, lambda path: acquire_lock(path, "second")):
            with pytest.raises(RunLockError, match=f"job 4711.* {os.uname().nodename}"):
                attempt(run)
        assert snapshot(run) == before
        assert_taken_over(shutil.copytree(run, run.with_name("copy")))
        process.kill()  # it remains a zombie, and its forked child lives on
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        assert_taken_over(run.rename(run.with_name("moved")))


def test_the_flock_decides_for_another_container_on_this_node(run, no_waiting):
    with local_holder(run, "fork") as process:
        holder = replace(read_holder(run), pid_namespace="another")
        assert holder.is_active(run) is True
        process.kill()
        process.wait()
        assert holder.is_active(run) is False  # although the forked child is running


def test_a_reused_pid_does_not_keep_a_lock_alive(run, no_waiting):
    holder = write_lock(run)
    write_lock(run, boot_id=LockHolder.of_this_process(run, "").boot_id, start_time=1)
    assert holder.pid == os.getpid()
    assert_taken_over(run)


@pytest.mark.parametrize("has_flock", [True, False], ids=["node-local flock", "no flock"])
def test_a_heartbeat_from_another_node_blocks(run, monkeypatch, has_flock):
    def unsupported(*arguments):
        raise OSError(errno.ENOLCK, "No locks available")

    if not has_flock:
        monkeypatch.setattr(fcntl, "flock", unsupported)
    with remote_holder(run), pytest.raises(RunLockError, match=r"job 4711.* not-"):
        acquire_lock(run, "second")
    monkeypatch.setattr(lock_file, "STALE_SECONDS", 0.1)
    assert_taken_over(run)


def test_the_holder_writes_heartbeats(run, monkeypatch):
    monkeypatch.setattr(lock_file, "HEARTBEAT_SECONDS", 0.01)
    lock = acquire_lock(run, "first")
    monkeypatch.setattr(LockHolder, "is_active", lambda self, directory: None)
    with pytest.raises(RunLockError):
        lock_file.LockFile(run, "second")
    lock.release()


@pytest.mark.parametrize("skew", [-1e6, 1e6])
def test_timestamps_do_not_matter(run, short_timeout, skew):
    write_lock(run)
    os.utime(run / LOCK_NAME, (time.time() + skew,) * 2)
    assert_taken_over(run)


@pytest.mark.parametrize("content", [b"", b'{"token": "cut', b"\xff" * 100_000, b"[" * 50_000])
def test_a_corrupt_lock_file_becomes_stale(run, short_timeout, content):
    run.mkdir()
    (run / LOCK_NAME).write_bytes(content)
    assert_taken_over(run)


def test_a_requeued_job_does_not_wait_for_its_former_self(run, monkeypatch, no_waiting):
    holder = write_lock(run)
    monkeypatch.setenv("SLURM_JOB_ID", "4711")
    assert holder.is_active(run) is None  # it may be another step of the same allocation
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    assert replace(holder, job="4712").is_active(run) is None
    assert_taken_over(run)


def test_a_new_rank_0_inherits_the_lock_of_its_job(run, no_waiting):
    write_lock(run, launch="ours")
    assert_taken_over(run, launch="ours")


def test_a_job_that_was_killed_during_a_takeover_does_not_block(run, short_timeout):
    digest = hashlib.sha256(msgspec.json.encode(write_lock(run))).hexdigest()
    (run / f"{LOCK_NAME}.{digest[:16]}").touch()
    assert_taken_over(run)


@pytest.mark.parametrize("is_stale", [False, True])
def test_exactly_one_of_several_simultaneous_jobs_wins(run, is_stale):
    together = threading.Barrier(6)

    def compete(directory, number):
        together.wait()
        try:
            return lock_file._claim(directory, f"job {number}")
        except RunLockError:
            return None

    with ThreadPoolExecutor(6) as threads:
        for directory in (run / str(attempt) for attempt in range(20)):
            if is_stale:
                write_lock(directory, path="/elsewhere", inode=0)
            winners = list(filter(None, threads.map(compete, [directory] * 6, range(6))))
            assert winners == [read_holder(directory)]
            assert [path.name for path in directory.iterdir()] == [LOCK_NAME]


def test_a_job_that_lost_its_lock_leaves_the_new_lock_alone(run):
    lock = acquire_lock(run, "first")
    successor = write_lock(run)
    with pytest.raises(RunLockError, match="job 4711"):
        lock_file.verify_lock(run / "checkpoints" / "step-00000001.h5")
    lock.release()
    assert read_holder(run) == successor


def test_a_missing_lock_file_is_a_loss_only_after_a_long_silence(run, monkeypatch):
    lock = acquire_lock(run, "first")
    (run / LOCK_NAME).unlink()
    lock.verify()
    assert read_holder(run).launch == "first"
    (run / LOCK_NAME).unlink()  # as by a successor that has come and gone
    monkeypatch.setattr(lock_file, "STALE_SECONDS", 0.0)
    with pytest.raises(RunLockError):
        lock.verify(cached=True)
    lock.release()


def drop_locked(directory):
    """Lock a directory through an object that only the garbage collector can free."""
    lock = RunLock(directory)
    lock.acquire_locally()
    lock.cycle = lock


@pytest.fixture
def manual_collection():
    gc.collect()
    gc.disable()
    yield
    gc.enable()


def test_collecting_a_lock_does_not_wait_for_an_acquisition(run, monkeypatch, manual_collection):
    # `Thread.start` waits for the heartbeat thread, in which a collection may run first.
    collector, claim = threading.Thread(target=gc.collect, daemon=True), lock_file._claim

    def claim_after_collection(*arguments):
        collector.start()
        collector.join(20)
        assert not collector.is_alive()
        return claim(*arguments)

    drop_locked(run / "dropped")
    monkeypatch.setattr(lock_file, "_claim", claim_after_collection)
    assert_taken_over(run / "next")
    assert not (run / "dropped").exists()


@pytest.mark.ci("acquire")
@pytest.mark.slow
@pytest.mark.parametrize("operation", ["acquire", "acquire parent", "check", "verify", "has lost"])
def test_a_lock_may_be_collected_at_any_call(run, manual_collection, operation):
    def collect(frame, event, argument):
        if next(events) == position:
            gc.collect(0)

    run /= "nested"
    function = {
        "acquire": lambda: acquire_lock(run, "next"),
        "acquire parent": lambda: acquire_lock(run.parent, "next"),
        "check": lambda: check_unlocked(run),
        "verify": lambda: lock_file.verify_lock(run / "step.h5"),
        "has lost": lambda: lock_file.has_lost_lock(run),
    }[operation]
    for position in itertools.count():
        events = itertools.count()
        drop_locked(run)
        sys.setprofile(collect)
        try:
            lock = function()
        finally:
            sys.setprofile(None)
        gc.collect(0)
        if lock:
            assert read_holder(lock.directory).pid == os.getpid()
            lock.release()
        assert not list(run.parent.parent.rglob(LOCK_NAME))
        shutil.rmtree(run.parent, ignore_errors=True)
        if next(events) <= position:
            break
