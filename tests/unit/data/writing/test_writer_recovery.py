"""No commit of a `ShardWriter` is hidden, left in plaintext or overwritten."""

import ctypes
import os
import shutil
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest

import mpidl
from mpidl.base.files import heartbeat, lock
from mpidl.cli.main import main
from mpidl.data import Reader, ShardWriter
from mpidl.data.schema import unpublished
from mpidl.data.schema.manifest import (
    COMMIT,
    NAME,
    STATE,
    WORK,
    load_manifest,
    load_published,
    report_unpublished,
)
from mpidl.data.storage import stalls
from mpidl.data.writing import records, spool, tallies
from mpidl.errors import DataError
from mpidl.storage import Operation, is_sealed
from tests.support.data.simulations import read_dataset
from tests.support.raising import raises
from tests.support.security.keys import keys  # noqa: F401
from tests.support.thread_ranks import on_ranks

SET = Path("set")


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with Operation():
        yield


def advance(writer, *stops):
    step = writer.resume().get("step", 0)
    for stop in stops:
        writer.append(x=np.arange(float(step), stop))
        writer.commit(step=(step := stop))


def simulate(*stops):
    with ShardWriter(SET, append=True) as writer:
        advance(writer, *stops)


def leave_killed_job():
    """Leave four published samples, and three in a journal."""
    with ShardWriter("running", append=True) as writer:
        advance(writer, 4, 7)
        shutil.copytree("running", SET)


def read_steps():
    return read_dataset(SET)[0]["x"].tolist()


@pytest.mark.core("look", "index", "shard")
@pytest.mark.parametrize("route", [Reader, load_manifest, "look", "index", "shard"])
def test_readers_report_unpublished_commits_once(route, capfd):
    leave_killed_job()
    if callable(route):
        route(SET)
        route(SET.absolute())
    else:
        assert main([route, "set", *["--out=copy"] * (route != "look")]) == 0
    printed = capfd.readouterr().err
    assert printed.count("3 committed sample") == 1
    exec(f"import mpidl.data\n{printed.split('`')[1]}")
    unpublished._reported.clear()
    assert read_steps() == list(range(7)) and not capfd.readouterr().err


def test_a_lost_manifest_is_reported_and_written_again(capfd):
    leave_killed_job()
    for _ in range(2):
        (SET / NAME).unlink()
        with raises(DataError, match="append=True"):
            Reader(SET)
        simulate()
        assert read_steps() == list(range(7))
    assert "7 committed sample" in capfd.readouterr().err


def test_seal_leaves_no_commit_in_plaintext(keys, capfd):
    leave_killed_job()
    assert main(["seal", "set", "--for=bob"]) != 0
    assert "3 committed" in capfd.readouterr().err and not is_sealed(SET / NAME)
    simulate()
    shutil.copytree(SET, "set-0123abcd.kept")
    assert main(["seal", "set", "--for=bob"]) == 1
    assert all(map(is_sealed, SET.rglob("*"))) and "0123abcd.kept" in capfd.readouterr().err


@pytest.mark.core("False-seal --for=bob")
@pytest.mark.ci
@pytest.mark.parametrize("line", ["seal --for=bob", "rewrap --remove=alice", "rewrap --new-key"])
@pytest.mark.parametrize("has_commits", [False, True])
def test_unfinished_datasets_do_not_stop_the_others(keys, capfd, line, has_commits):
    def read_files(pattern):
        return {path: path.read_bytes() for path in Path("all").glob(pattern) if path.is_file()}

    suffix = "" if has_commits else "-0123abcd.partial"
    with Operation(seal_for=["alice", "bob"] if "rewrap" in line else []):
        leave_killed_job()
        for name in ("first-killed", "last-killed"):
            omitted = shutil.ignore_patterns(*(() if has_commits else (STATE, NAME)))
            shutil.copytree(SET, f"all/{name}{suffix}", ignore=omitted)
        simulate()
    SET.rename("all/good")
    killed, good = read_files("*killed*/**/*"), read_files("good/*")
    capfd.readouterr()
    assert main([*line.split(), "all"]) == 1
    assert good and all(is_sealed(path) and path.read_bytes() != old for path, old in good.items())
    assert killed and read_files("*killed*/**/*") == killed
    messages = capfd.readouterr().err
    assert "first-killed" in messages and ("delete" in messages) != has_commits
    assert not has_commits or messages.count("was skipped") == 2


def test_a_removed_recipient_keeps_no_journal(keys):
    with Operation(seal_for=["alice", "bob"]):
        leave_killed_job()
    assert main(["seal", "set", "--for=bob"]) == 0
    assert main(["rewrap", "set", "--remove=alice"]) != 0
    simulate()
    assert main(["rewrap", "set", "--remove=alice"]) == 0


@pytest.mark.ci
@pytest.mark.parametrize("readers", [[], ["bob"]])
def test_rewrap_accepts_an_unfinished_dataset_that_it_does_not_affect(keys, readers):
    with Operation(seal_for=readers):
        leave_killed_job()
    Path("notes", WORK).mkdir(parents=True)  # a user's folder of that name
    for name in ("text", f"{WORK}/draft"):
        Path("notes", name).write_text("words")
    assert main(["seal", "notes", "--for=alice", "--for=bob"]) == 1  # the draft is hidden
    assert main(["seal", "notes", f"notes/{WORK}/draft", "--for=alice", "--for=bob"]) == 0
    assert main(["rewrap", "set", "notes", "--remove=alice"]) == 0


def test_a_writer_does_not_start_the_solver_that_embeds_python(monkeypatch, capfd):
    solver = Path("solver").absolute()
    solver.write_text("#!/bin/sh\ntouch started\n")
    solver.chmod(0o700)
    mpidl.init()
    monkeypatch.setattr(sys, "executable", str(solver))
    simulate(2)
    assert not Path("started").exists() and "heartbeat" not in capfd.readouterr().err


def test_a_recovery_first_frees_the_files_of_killed_attempts(monkeypatch):
    def write_shard(*arguments, original=spool.SampleSpool.write_shard):
        assert not leftover.exists()
        return original(*arguments)

    leave_killed_job()
    leftover = SET / WORK / "shard-123456.h5"
    leftover.touch()
    monkeypatch.setattr(spool.SampleSpool, "write_shard", write_shard)
    simulate()
    assert read_steps() == list(range(7))


@pytest.mark.parametrize("deleted", [STATE, NAME])
def test_an_older_state_overwrites_no_shard(deleted, capfd):
    simulate(1)
    older = (SET / STATE).read_bytes()
    simulate(2)
    shards = {path: path.read_bytes() for path in SET.glob("*.h5")}
    (SET / STATE).write_bytes(older)
    with raises(DataError, file=SET.resolve() / STATE, match="older"):
        simulate(3)
    (SET / deleted).unlink()
    if deleted == STATE:
        with raises(DataError, match="commit is lost"):
            simulate(3)
    else:
        simulate(3)
        assert "do not list" in capfd.readouterr().err
    assert {path: path.read_bytes() for path in shards} == shards


@pytest.mark.parametrize("pattern", ["shard-*", f"{WORK}/journal-*"])
def test_a_simulation_outlasts_a_purged_file(pattern, capfd):
    leave_killed_job()
    (purged,) = SET.glob(pattern)
    purged.rename("tape")
    simulate(9)
    assert capfd.readouterr().err.count(purged.name) == 1
    if purged.suffix:
        Path("tape").rename(purged)
    assert read_steps() == list(range(9))


def test_the_statistics_of_many_shards_are_merged_before_a_commit(rng, monkeypatch):
    def run(context):
        with ShardWriter(SET, comm=context) as writer:
            for row in np.split(x, 3)[context.rank]:
                writer.append(x=row[None])
            writer.commit()

    x = rng.normal(size=(9, 1024)) + np.arange(9)[:, None]
    monkeypatch.setattr(spool, "SHARD_BYTES", 1)
    monkeypatch.setattr(tallies, "SEPARATE_SHARDS", 2)
    monkeypatch.setattr(records, "MAX_MANIFEST_BYTES", 200_000)
    on_ranks(3, run)
    stored, manifest = read_dataset(SET)
    assert (stored["x"] == x).all()
    np.testing.assert_allclose(manifest.fields["x"].statistics.channel_stds, x.std(axis=0), 1e-12)


def test_each_rank_receives_only_its_own_values():
    def run(context):
        def broadcast(array, root, original=context.comm.Bcast):
            assert array.nbytes < 8000
            original(array, root)

        context.comm.Bcast = broadcast
        with ShardWriter(SET, comm=context, append=True) as writer:
            writer.commit(u=np.full(1000, context.rank))
            return writer.resume()["u"].mean()

    assert on_ranks(3, run) == [0, 1, 2]


def test_a_slow_commit_names_the_rank_and_succeeds(monkeypatch):
    def sync(descriptor):
        if "journal-1" in os.path.realpath(f"/proc/self/fd/{descriptor}"):
            assert reported.wait(60)

    def warn(text):
        if text.startswith("rank 1 has spent"):
            reported.set()

    def run(context):
        with ShardWriter(SET, comm=context) as writer:
            writer.append(x=[1.0 * context.rank])
            writer.commit()

    reported = threading.Event()
    monkeypatch.setenv("MPIDL_WATCHDOG", "0.05")
    monkeypatch.setattr(stalls.logger, "warning", warn)
    monkeypatch.setattr(os, "fsync", sync)
    on_ranks(2, run)
    assert reported.is_set() and read_steps() == [0, 1]


def test_a_program_may_wait_for_all_of_its_children():
    def list_children():
        children = set()
        for status in Path("/proc").glob("[0-9]*/status"):
            with suppress(OSError):
                if f"PPid:\t{os.getpid()}\n" in status.read_text():
                    children.add(status)
        return children

    mpidl.init()
    before = list_children()
    with ShardWriter(SET, append=True) as writer:
        assert list_children() <= before
        advance(writer, 1)


def test_the_lock_has_a_heartbeat_without_its_thread(monkeypatch):
    monkeypatch.setattr(lock, "HEARTBEAT_SECONDS", 0.01)
    monkeypatch.setattr(lock.LockFile, "_beat", lambda _: None)
    with ShardWriter(SET, append=True) as writer:
        contents = set()
        deadline = time.monotonic() + 60
        while len(contents) < 2 and time.monotonic() < deadline:
            contents.add((SET / lock.LOCK_NAME).read_bytes())
            ctypes.PyDLL(None).usleep(3000)  # holds the GIL
        assert len(contents) == 2 and len(set(map(lock.LockHolder.parse, contents))) == 1
        advance(writer, 1)


@pytest.mark.parametrize("verify", [True, False])
def test_a_reader_notices_that_its_dataset_was_replaced(verify):
    simulate(2)
    with Reader(SET, verify=verify) as reader:
        with ShardWriter(SET, overwrite=True) as writer:
            writer.append(x=[5.0, 6.0])
        with raises(DataError, match="replaced"):
            reader.read([(0, 2)])


def test_each_stall_is_reported_once_after_its_own_timeout(monkeypatch, capfd):
    def poll(now):
        clock.monotonic.return_value = now
        threads.Event().wait.side_effect = False, False, True
        threads.Thread.call_args.kwargs["target"]()
        return capfd.readouterr().err.count("has spent")

    monkeypatch.setenv("MPIDL_WATCHDOG", "10")
    monkeypatch.setattr(stalls, "threading", threads := Mock())
    monkeypatch.setattr(stalls, "time", clock := Mock())
    reporter = stalls.StallReporter(0, "wait")
    assert not poll(100) and threads.Thread.call_args.kwargs["daemon"]
    with reporter.watch("opening"):
        pass
    with reporter.watch("committing", 4), reporter.watch("syncing", 3):
        assert [*map(poll, (130, 131, 150))] == [0, 1, 0]
    reporter.close()
    threads.Event().wait.assert_called_with(1)
    threads.Event().set.assert_called_once()


@pytest.mark.parametrize("count", [3, 4])
def test_only_many_shards_give_their_statistics_to_the_first(count, monkeypatch):
    monkeypatch.setattr(tallies, "SEPARATE_SHARDS", 3)
    monkeypatch.setattr(tallies, "merge_tallies", sum)
    journal, shard = (records.Stretch(0, 0, "a", tallies=each) for each in ({}, {"x": 1}))
    joined = [each.tallies.get("x") for each in tallies.join_stretches([journal], [shard] * count)]
    assert joined == ([None, 1, 1, 1] if count == 3 else [None, 4, None, None, None])
    assert tallies.join_tallies([{}]) == {} and tallies.join_tallies([{}, {"x": 2}]) == {"x": 2}


def test_commits_are_counted_without_signatures_and_a_damaged_record_is_named(monkeypatch, capfd):
    leave_killed_job()
    monkeypatch.setattr("mpidl.data.schema.writer_record.verify_record", pytest.fail)

    def count(folder):
        manifest = load_published(folder)
        files = [shard.file for shard in manifest.shards] if manifest else []
        return unpublished.count_unpublished(folder / STATE, folder / WORK / COMMIT, files.copy)

    assert (count(SET), count(Path())) == (3, 0)
    shutil.copytree(SET / WORK, Path("running", WORK))  # of an earlier generation
    assert count(Path("running")) == 0
    (SET / STATE).write_bytes((SET / STATE).read_bytes().replace(b"shard-0", b"shard-1"))
    for _ in range(2):
        report_unpublished(SET)
    assert capfd.readouterr().err.count("cannot be counted: is damaged") == 1


def test_a_heartbeat_process_is_quiet_and_detached_and_its_failure_is_noted(monkeypatch, capfd):
    program = Path("python").absolute()
    program.write_text("#!/bin/sh\necho noise; echo noise >&2; cat /proc/$$/stat >stat; exit 1\n")
    program.chmod(0o700)
    monkeypatch.setattr(sys, "executable", str(program))
    with heartbeat.beating_without_gil(SimpleNamespace(directory=SET, token="a")):
        log = "".join(capfd.readouterr())
    assert "cannot be started" in log and "noise" not in log
    assert int(Path("stat").read_text().split()[5]) != os.getsid(0)
