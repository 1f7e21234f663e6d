"""The files, locks, messages and audit records that a `ShardWriter` leaves."""

import errno
import os
import shutil
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path

import h5py
import numpy as np
import pytest
from msgspec.structs import replace

from mpidl.base.files import folders, outages
from mpidl.base.files.lock import LOCK_NAME
from mpidl.comm import phases
from mpidl.data import ShardWriter
from mpidl.data.prepare.writer import SplitWriter
from mpidl.data.schema.manifest import STATE, WORK
from mpidl.data.writing import ledger, meeting, spool, store
from mpidl.errors import DataError, MpidlError, SecurityError
from mpidl.storage import SIGNATURE, Operation
from tests.support.data.simulations import read_dataset
from tests.support.raising import raises
from tests.support.thread_ranks import ThreadComm, on_ranks
from tests.unit.checkpoint.other_job import snapshot, write_active_lock

SET = Path("set")


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    """Also check that no writer leaves a journal open."""
    monkeypatch.chdir(tmp_path)
    with Operation():
        yield
    paths = [Path(os.path.realpath(link)) for link in Path("/proc/self/fd").iterdir()]
    assert not [p for p in paths if tmp_path in p.parents and p.name.startswith("journal")]


def write(calls, context=None, **options):
    """Open a writer, and make the call that each letter stands for."""
    with suppress(SystemExit), ShardWriter(SET, comm=context, **options) as writer:
        actions = {
            "a": partial(writer.append, x=[1.0]),
            "p": partial(writer.append_parts, x=2.0),
            "c": writer.commit,
            "v": partial(writer.commit, value=1),
            "r": writer.resume,
            "x": sys.exit,
            "k": partial(shutil.copytree, SET, "killed", ignore=lambda *_: [LOCK_NAME]),
        }
        for call in calls:
            actions[call]()
    return writer


def list_shards():
    """Return the file number and the sample count of each shard."""
    return [(int(shard.file[6:-3]), shard.samples) for shard in read_dataset(SET)[1].shards]


def fail(*arguments):
    raise OSError(errno.EDQUOT, "Disk quota exceeded")


@pytest.mark.parametrize(
    ("calls", "shared", "expected"),
    [
        ("aaa", False, [(0, 2), (2, 1), (1, 2), (3, 1)]),
        ("ppppp", False, [(0, 2), (1, 2), (2, 1)]),
        ("ppppp", True, [(0, 5)]),
    ],
)
def test_files_are_numbered_without_gaps(calls, shared, expected, monkeypatch, capfd):
    freed = []
    monkeypatch.setattr(ThreadComm, "Free", lambda comm: freed.append(comm.Get_rank()))
    monkeypatch.setattr(spool, "SHARD_BYTES", 16)
    on_ranks(2, partial(write, calls, shared=shared))
    assert sorted(freed) == [0, 1]
    with ShardWriter(SET, append=True) as writer, raises(DataError, match="finite"):
        writer.append(x=[np.nan])
    assert writer.manifest == read_dataset(SET)[1]
    write("a", append=True)
    assert list_shards() == [*expected, (len(expected), 1)]
    assert ("several files" in capfd.readouterr().err) == shared


@pytest.mark.parametrize(("limit", "sizes"), [(8, [1] * 6), (16, [2, 1, 2, 1]), (24, [3, 3])])
def test_small_journals_share_a_shard(limit, sizes, monkeypatch):
    monkeypatch.setattr(store, "MERGE_BYTES", limit)
    on_ranks(3, partial(write, "acac"))
    assert list_shards() == list(enumerate(sizes))


@pytest.mark.parametrize(("limit", "visible"), [(32, 12), (33, 5)])
def test_a_commit_waits_if_it_would_add_several_small_files(limit, visible, monkeypatch):
    def run(context):
        with ShardWriter(SET, comm=context, append=True) as writer:
            writer.append(x=np.ones([1, 4, 2][context.rank]))
            writer.commit()
            return context.is_root and read_dataset(SET)[1].samples

    write("aaaaa")
    monkeypatch.setattr(store, "MERGE_BYTES", limit)
    assert on_ranks(3, run)[0] == visible


def test_the_audit_log_and_the_supervisor_see_only_changes(monkeypatch, capfd):
    events = []
    monkeypatch.setattr(Operation, "record", lambda _, action, path: events.append(action))
    monkeypatch.setattr(phases, "commit_listeners", [lambda mark: events.append(bool(mark))])
    write("a")
    write("aca", overwrite=True)
    assert events == ["data.written"] * 2
    monkeypatch.setattr(Operation, "authorize_data", lambda _, path: events.append("opened"))
    monkeypatch.setattr(store, "tally_shard", fail)  # its state has the statistics
    for calls, expected in [
        ("", []),
        ("rr", [False, False]),
        ("rcvvav", [False, True, True, "data.written"]),
        ("ax", []),
    ]:
        events.clear()
        capfd.readouterr()
        before = (SET / "manifest.json").stat().st_ino
        write(calls, append=True)
        assert events == ["opened", *expected]
        assert capfd.readouterr().err.count("last 1 sample") == ("r" in calls)
        assert "v" in calls or (SET / "manifest.json").stat().st_ino == before
    assert list_shards() == [(0, 1), (2, 1)]


@pytest.mark.parametrize(
    ("calls", "terms"),
    [("x", []), ("aax", ["4 uncommitted", "commit()"]), ("acax", ["2 uncommitted", "are kept"])],
)
def test_discarded_samples_are_reported_once(calls, terms, capfd):
    on_ranks(2, partial(write, calls))
    printed = capfd.readouterr().err
    assert printed.count("warning") == bool(terms) and all(term in printed for term in terms)
    assert list(Path().iterdir()) == [SET] * ("c" in calls)


@pytest.mark.parametrize(
    ("calls", "step", "term"),
    [
        ("a", (spool.JournalSamples, "read"), "append=True publishes"),
        ("a", (ledger, "save_manifest"), "mpidl shard"),
        ("a", (folders, "move"), "complete dataset"),
        ("ac", (folders, "move"), "append=True publishes"),
        ("racx", (SplitWriter, "_create"), "append=True continues"),
        ("raaac", (SplitWriter, "_create"), "append=True continues"),
    ],
)
def test_all_ranks_name_the_samples_that_are_kept(calls, step, term, monkeypatch, capfd):
    def run(context):
        try:
            write(calls, context, append="r" in calls)
        except MpidlError as error:
            return term in error.remedy and "quota" in str(error)

    if "r" in calls:
        write("aaac")
    monkeypatch.setattr(*step, fail)
    assert on_ranks(2, run) == [None if "x" in calls else True] * 2
    assert capfd.readouterr().err.count(term) == 1
    (kept,) = Path().iterdir()
    assert (kept == SET or kept.suffix == ".kept") and not list(kept.glob(f"{WORK}/*.h5"))


@pytest.mark.parametrize("appends", [False, True])
def test_a_failed_rank_that_waits_in_vain_cleans_up_alone(appends, monkeypatch, capfd):
    def run(context):
        writer = ShardWriter(SET, comm=context, append=appends).__enter__()
        if not context.rank:
            return writer
        writer.append(x=[1.0])
        monkeypatch.setattr("tests.support.thread_ranks.ThreadRequest.Test", lambda _: False)
        with raises(DataError, match="diverged"):
            writer.__exit__(None, DataError("diverged", agreed=True), None)

    monkeypatch.delenv("MPIDL_WATCHDOG", raising=False)
    monkeypatch.setattr(meeting, "FAILURE_SECONDS", -1)
    monkeypatch.setattr(meeting, "POLL_SECONDS", -1)
    waiting = on_ranks(2, run)[0]
    with waiting._resources:
        assert "1 uncommitted" in capfd.readouterr().err
        assert list(Path().iterdir()) == [SET] * appends
        if appends:
            with raises(DataError, match="another rank"):
                waiting.append(x=[1.0])


@pytest.mark.parametrize("call", ["commit", "publish", "clean"])
def test_a_writer_that_has_lost_its_lock_changes_no_record(call):
    def read_records():
        return {p: p.read_bytes() for p in [*SET.rglob("*.bin"), *SET.glob("*.h5")]}

    with raises(DataError, match="taken over"), ShardWriter(SET) as writer:
        for count in (3, 3 if call == "clean" else 1):
            writer.append(x=np.ones(count))
            writer.commit()
        write_active_lock(SET)
        before = read_records()
        if call == "commit":
            writer.commit(step=1)
    assert read_records() == before
    before = snapshot(SET)
    with raises(DataError, match="is writing"):
        write("a", append=True)
    assert snapshot(SET) == before


def test_the_next_writer_completes_and_cleans_an_interrupted_folder(capfd):
    write("ack")
    shutil.rmtree(SET)
    killed = Path("killed")
    (killed / "manifest.json").rename(killed / f"{STATE}.partial")
    for name in (f"{WORK}/journal-9", f"{WORK}/{meeting.FAILED}", SIGNATURE, "origins.bin"):
        (killed / name).touch()
    killed.rename(SET)
    with ShardWriter(SET, append=True) as writer:
        names = {"manifest.json", "manifest.sha256", "shard-00000.h5", STATE, SIGNATURE}
        assert {path.name for path in SET.rglob("*")} == names | {WORK, LOCK_NAME}
        writer.append(x=[1.0])
        writer.commit()
        assert not list(SET.rglob("journal*"))
    assert {path.name for path in SET.iterdir()} == names | {"shard-00001.h5"}
    assert capfd.readouterr().err.count("signed again") == 1


@pytest.mark.parametrize("appends", [False, True])
def test_a_writer_finds_a_dataset_between_two_renames(appends):
    write("aa")
    shutil.copytree(SET, "set-0123abcd.old")
    SET.rename("set-0123abcd.partial")
    if appends:
        assert write("a", append=True).manifest.samples == 3
    else:
        with raises(DataError, match="append=True"):
            write("a")


def test_new_folders_and_shards_are_synced_before_the_state(monkeypatch):
    synced = []
    monkeypatch.setattr(ledger, "sync", lambda path: synced.append((path, (SET / STATE).exists())))
    write("acac", append=True)
    assert synced == [(Path.cwd(), False), *2 * [(SET.resolve(), True)]]


def test_a_site_that_requires_encryption_continues_no_plain_dataset(monkeypatch):
    write("ac")
    Path("site.toml").write_text("[security]\nrequire_sealed = true")
    monkeypatch.setenv("MPIDL_SECURITY", "site.toml")
    with raises(SecurityError, file=SET.resolve() / STATE):
        write("", append=True)


def test_readers_wait_for_labels_that_are_valid_classes(capfd):
    with raises(DataError, match="'y'"), ShardWriter(SET, compression="lzf") as writer:
        writer.append(x=[1.0, 2.0], y=[0, 2])
        writer.commit()
        writer.append(x=[1.0, 2.0], y=[0, 10**6])
    manifest = read_dataset(SET)[1]
    assert (manifest.samples, manifest.fields["y"].absent) == (2, (1,))
    assert "do not see" in capfd.readouterr().err
    with h5py.File(SET / manifest.shards[0].file) as file:
        assert file["x"].compression == "lzf"


def test_only_datasets_of_plain_samples_grow():
    with ShardWriter(SET, missing=True) as writer:
        writer.append(x=[1.0, np.nan, 2.0], y=[0, 1, 1])
    manifest = writer.manifest
    assert ledger._adopt(manifest, SET).schema.missing
    changes = [{"layout": "in-place"}, {"windows": object()}]
    for change in ({"role": "feature"}, {"ragged": "tokens"}):
        changes.append({"fields": manifest.fields | {"y": replace(manifest.fields["y"], **change)}})
    for change in changes:
        with raises(DataError, file=SET, match="cannot grow"):
            ledger._adopt(replace(manifest, **change), SET)
    renamed = replace(manifest, shards=(replace(manifest.shards[0], file="all.h5"),))
    assert ledger._adopt(renamed, SET).next_shard == 1


def test_descriptions_add_up_and_outlast_the_job(capfd):
    def run(context):
        with ShardWriter(SET, comm=context) as writer:
            writer.describe(axes={"u": "z"}, coordinates={"z": [3, 4]})
            writer.describe(units={"u": "K"}, others="t")
            writer.describe()
            for _ in range(2 * context.rank):
                writer.append(fields)
        return writer.manifest

    channels_first = np.ones((1, 2, 8, 8))
    fields = {"u": np.ones((1, 2)), "t": [1.0], "x": channels_first, "y": channels_first}
    first = on_ranks(2, run)[0]
    with ShardWriter(SET, append=True) as writer:
        writer.append(fields)
    manifest = writer.manifest
    assert (manifest.fields["u"].units, manifest.fields["t"].role) == ("K", "other")
    assert first.grids and manifest.grids == first.grids
    with h5py.File(SET / manifest.shards[-1].file) as file:
        assert file["z"][:].tolist() == [3, 4]
    assert capfd.readouterr().err.count("describe(axes=") == 1


def test_a_writer_works_and_waits_for_outages_only_within_its_block(monkeypatch):
    monkeypatch.setenv("MPIDL_RETRY_SECONDS", "999")
    monkeypatch.setattr(outages, "_jobs", {})
    monkeypatch.setattr(outages._state, "gave_up_at", -np.inf)
    writer = ShardWriter(SET, append=True)
    for _ in range(2):
        for method in (writer.append, writer.append_parts, writer.commit, writer.describe):
            with raises(DataError, match="not open"):
                method()
        with raises(DataError, match="not open"):
            writer.resume()
        with writer:
            assert outages.Backoff().limit == 999
            writer.commit()
        assert outages.Backoff().limit == outages.BRIEF_SECONDS
