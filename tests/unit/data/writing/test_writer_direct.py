"""Direct writing stores each page once, and leaves ordinary, verifiable HDF5 files."""

import errno
import os
import sys
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import h5py
import msgspec
import numpy as np
import pytest

from mpidl.base.files import outages, sharedfs
from mpidl.base.files.sharedfs import PAGE
from mpidl.cli.main import main
from mpidl.comm import phases
from mpidl.data import FieldPart, Reader, ShardWriter
from mpidl.data.prepare import writer as split_writer
from mpidl.data.schema.field import Field
from mpidl.data.schema.manifest import STATE, WORK
from mpidl.data.storage import reader
from mpidl.data.writing import choice, spool
from mpidl.data.writing.direct import buffered, layout
from mpidl.data.writing.direct.hashed_file import HashedFile
from mpidl.data.writing.journal import SampleJournal
from mpidl.data.writing.records import SampleSchema
from mpidl.data.writing.retried_file import RetriedFile
from mpidl.errors import DataError
from mpidl.storage import Operation, is_sealed, read_bytes, write_output
from tests.support.data.simulations import DIRECT, Simulation, draw_boxes, read_dataset
from tests.support.raising import raises
from tests.support.security.keys import keys  # noqa: F401
from tests.support.thread_ranks import on_ranks
from tests.unit.security.certified import new_ec, write_key

SET = Path("set")
PATHS = (False, None, True)  # the values of `direct`
U = np.random.default_rng(0).normal(size=(5, 3, 37, 41)) + np.array([0, 9, 99])[:, None, None]


@pytest.fixture(autouse=True)
def _small_limits(tmp_path, monkeypatch):
    """Also check that no writer leaves a shard open."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(choice, "DIRECT_BYTES", 20_000)
    monkeypatch.setattr(buffered, "STEP_BYTES", 9000)
    monkeypatch.setattr(layout, "GROUP_BYTES", 1000)
    monkeypatch.setattr(split_writer, "MAX_CHUNK_BYTES", 7000)
    with Operation():
        yield
    paths = [Path(os.path.realpath(link)) for link in Path("/proc/self/fd").iterdir()]
    assert not [path for path in paths if tmp_path in path.parents and WORK in path.parts]


def scatter(whole, context, seed=0):
    boxes = draw_boxes(np.random.default_rng(seed), whole.shape, 6)
    return [FieldPart(whole[box], box, whole.shape) for box in boxes[context.rank :: context.size]]


def simulate(context, stop=3, **options):
    with ShardWriter(SET, comm=context, **{"append": True, "direct": True} | options) as writer:
        for step in range(writer.resume().get("step", 0), stop):
            writer.append_parts(u=scatter(U[step], context))
            writer.commit(step=step + 1)
    return writer.manifest


def compare(expected):
    """Compare with what mpidl and h5py read, and the statistics with NumPy's."""
    stored, manifest = read_dataset(SET)
    np.testing.assert_equal(stored, expected)
    start = 0
    for shard in manifest.shards:
        with h5py.File(SET / shard.file) as file:
            for name, array in expected.items():
                np.testing.assert_equal(file[name][:], array[start : start + shard.samples])
        start += shard.samples
    for name, field in manifest.fields.items():
        if known := field.statistics:
            exact = expected[name].astype(float)
            moments = np.nanmean(exact), np.nanstd(exact)
            np.testing.assert_allclose([known.mean, known.std], moments, 1e-11)
    return manifest


def is_shard(descriptor):
    return os.path.realpath(f"/proc/self/fd/{descriptor}").endswith(".h5")


@pytest.mark.ci("1", "4")
@pytest.mark.parametrize("size", [1, 3, 4])
def test_ranks_write_each_page_of_snapshots_once(size, monkeypatch):
    def write(descriptor, data, offset, original=os.pwrite):
        if is_shard(descriptor):
            assert offset % PAGE == 0
            written.append(len(data))
        return original(descriptor, data, offset)

    def run(context):
        hosts = replace(context, nodes=size)
        with ShardWriter(SET, comm=hosts, direct=True, missing=True) as writer:
            for step in range(5):
                sample = {n: scatter(array[step], context, step) for n, array in fields.items()}
                writer.append_parts(sample, y=step % 2)
                if step == 0:
                    writer.commit()
                    assert [path.name for path in (SET / WORK).iterdir()] == ["commit.bin"]

    written = []
    fields = {"u": np.where(U < -2, np.nan, U), "v": U.astype("i1"), "z": U[:, 0] * (1 + 2j)}
    monkeypatch.setattr(os, "pwrite", write)
    monkeypatch.setattr(spool, "SHARD_BYTES", 150_000)
    monkeypatch.setattr(layout, "HELD_BYTES", 20_000)
    monkeypatch.setattr("mpidl.data.writing.shard_writer.confirm_shared", lambda *_: None)
    on_ranks(size, run)
    manifest = compare(fields | {"z": U[:, 0, ..., None] * [1, 2], "y": np.arange(5) % 2})
    assert [(shard.samples, shard.sha256) for shard in manifest.shards] == [
        (1, None),
        (3, None),
        (1, None),
    ]
    assert sum(written) == sum(shard.bytes for shard in manifest.shards)
    assert manifest.fields["y"].classes == 2


@pytest.mark.parametrize(
    ("rows", "group_bytes", "held"), [(700, 1000, 1 << 30), (1901, 1000, 0), (4163, 1, 1 << 26)]
)
def test_batches_become_contiguous_or_chunked_datasets(rows, group_bytes, held, rng, monkeypatch):
    monkeypatch.setattr(layout, "GROUP_BYTES", group_bytes)  # B-trees of two and three levels
    monkeypatch.setattr(layout, "HELD_BYTES", held)
    fields = {
        "x": rng.normal(3, 1, (rows, 3, 5)).astype("f2"),
        "é": np.asfortranarray(rng.integers(9, 99, (rows, 13), "u1")),
        "y": np.arange(float(rows)),
    }
    with ShardWriter(SET) as writer:
        for batch in np.split(np.arange(rows), np.sort(rng.integers(rows, size=9))):
            writer.append({name: array[batch] for name, array in fields.items()})
    (shard,) = compare(fields).shards
    with h5py.File(SET / shard.file) as file:
        assert shard.sha256 is None and (file["x"].chunks is None) == (rows == 700)
    monkeypatch.setattr(reader, "EAGER_BYTES", 0)
    for signed in (False, True):  # by the CRCs, and by the hash tree
        with Reader(SET, signed=signed) as opened:
            assert (opened.read([(17, 650)])["x"] == fields["x"][17:650]).all()


def test_small_commits_keep_the_journal_and_the_order():
    def run(context):
        with ShardWriter(SET, comm=context, direct=True) as writer:
            for step, row in enumerate(x, 1):
                writer.append_parts(x=row)
                if step in (1, 2, 3, 4, 5, 6, 10):
                    writer.commit()

    x = U.reshape(15, -1)[:11]
    on_ranks(2, run)
    assert [shard.samples for shard in compare({"x": x}).shards] == [1, 1, 2, 2, 4, 1]


@pytest.mark.parametrize("call", ["append", "append_parts"])
@pytest.mark.parametrize(("direct", "files"), [(None, 6), (False, 6), (True, 32)])
def test_small_commits_make_a_file_each_only_on_request(call, direct, files):
    with ShardWriter(SET, direct=direct) as writer:
        for step in range(32):
            getattr(writer, call)(u=U[:1] + step if call == "append" else U[0] + step)
            writer.commit()
    assert len(compare({"u": U[0] + np.arange(32).reshape(-1, 1, 1, 1)}).shards) == files


@pytest.mark.parametrize("call", ["append", "append_parts"])
def test_only_the_start_of_a_large_commit_follows_a_small_one_into_the_journal(call, monkeypatch):
    def write(journal, values, original=SampleJournal.write):
        journaled.append(values.nbytes)
        original(journal, values)

    journaled = []
    monkeypatch.setattr(SampleJournal, "write", write)
    monkeypatch.setattr(choice, "SMALL_COMMIT_BYTES", 3 * U[0].nbytes)
    with ShardWriter(SET) as writer:
        for count in (1, 5, 5):
            for u in U[:count]:
                getattr(writer, call)(u=u[None] if call == "append" else u)
            writer.commit()
    assert sum(journaled) == 2 * U[0].nbytes
    compare({"u": np.concatenate([U[:1], U, U])})


@pytest.mark.parametrize(
    "seed", [*range(6), *(pytest.param(n, marks=pytest.mark.slow) for n in range(6, 200))]
)
def test_samples_keep_their_order_while_the_path_changes(seed, monkeypatch):
    """Ranks take turns at the journal, and all of them write a shard after a large commit."""

    def run(context):
        with ShardWriter(SET, comm=context, append=seed % 2) as writer:
            for step, row in enumerate(x):
                if is_whole[step]:
                    writer.append(x=row[None][: context.is_root])
                else:
                    writer.append_parts(x=scatter(row, context, step))
                if step in commits:
                    writer.commit()

    rng = np.random.default_rng(seed)
    ranks = 1 if seed % 3 == 0 else 3
    x = rng.random((40, rng.choice([90, 260]), 10))
    is_whole = rng.random(len(x)) < (0.4 if ranks == 1 else seed % 6 == 1)
    commits = set(np.cumsum(rng.choice([1, 1, 1, 2, 3, 9], len(x))).tolist())
    monkeypatch.setattr(choice, "SMALL_COMMIT_BYTES", int(rng.integers(2, 7)) * x[0].nbytes)
    monkeypatch.setattr(spool, "SHARD_BYTES", int(rng.integers(2, 12)) * x[0].nbytes)
    on_ranks(ranks, run)
    compare({"x": x})


@pytest.mark.parametrize("call", ["append", "append_parts"])
def test_large_samples_with_a_held_field_of_several_stripes(call):
    fields = {"u": U, "v": U[:, 0] + 1}
    with ShardWriter(SET) as writer, pytest.MonkeyPatch.context() as patch:
        patch.setattr(layout, "HELD_BYTES", 1 << 40)
        for sample in [slice(None)] if call == "append" else range(len(U)):
            getattr(writer, call)({name: array[sample] for name, array in fields.items()})
    compare(fields)


def test_mixed_calls_keep_their_order():
    with ShardWriter(SET) as writer:
        for call, u in zip("apapa", U, strict=True):
            writer.append(u=u[None]) if call == "a" else writer.append_parts(u=u)
    compare({"u": U})


@pytest.mark.ci
@pytest.mark.parametrize("seed", range(DIRECT, DIRECT + 4))
def test_jobs_with_and_without_the_option_continue_each_other(seed):
    simulation = Simulation(seed)
    for job, last in enumerate((4, 7, None), seed // 2):

        def stop(step, last=last):
            if step == last:
                sys.exit(0)

        with simulation.small_limits(), suppress(SystemExit):
            on_ranks(
                1 + job % 3, partial(simulation.run, SET, after_step=stop, direct=PATHS[job % 3])
            )
    simulation.check_finished(SET)


def test_manifests_and_records_get_the_newest_versions(context):
    for stop, direct in [(2, False), (3, True), (4, False)]:
        manifest = simulate(context, stop, direct=direct)
        record = msgspec.msgpack.decode((SET / STATE).read_bytes())
        assert (manifest.version, record["mpidl"]["format"]) == (15, 3)


@pytest.mark.parametrize("term", ["compression", "shared", "encryption", "file_sha256"])
@pytest.mark.parametrize("direct", [None, True])
def test_a_note_names_what_needs_the_journal(term, direct, keys, capfd):
    options = {"compression": "lzf" if term == "compression" else None, "shared": term == "shared"}
    with (
        Operation(seal_for=["bob"] * (term == "encryption")),
        ShardWriter(SET, direct=direct, file_sha256=term == "file_sha256", **options) as writer,
    ):
        writer.append_parts(u=U[0])
    assert bool(writer.manifest.shards[0].sha256) == (term == "file_sha256")
    assert capfd.readouterr().err.count(f"no effect with {term}") == bool(direct)


@pytest.mark.parametrize("calls", ["pdpa", "padap", "pd", "ad"])
def test_open_shards_are_encrypted_after_a_late_input(calls, keys):
    samples = iter(U)
    write_output("secret", b"1", ["bob"])
    with ShardWriter(SET) as writer:
        for call in calls:
            if call == "d":
                read_bytes(Path("secret"))
            elif call == "a":
                writer.append(u=next(samples)[None])
            else:
                writer.append_parts(u=next(samples))
    assert all(map(is_sealed, SET.iterdir()))
    np.testing.assert_equal(read_dataset(SET)[0]["u"], U[: len(calls) - 1])


def test_the_digest_of_the_index_covers_every_byte(context):
    (shard,) = simulate(context, 1).shards
    path = SET / shard.file
    content = path.read_bytes()
    for at in [*range(9, len(content), 4000), shard.index.offset - 1, shard.index.offset, -1]:
        changed = bytearray(content)
        changed[at] ^= 1
        path.unlink()
        path.write_bytes(changed)
        with raises(DataError, file=path, match="SHA-256"):
            Reader(SET)


@pytest.mark.ci
def test_a_dataset_is_signed_continued_and_sealed(context, keys, monkeypatch, capfd):
    simulate(context, 2)
    key = write_key(Path("key.pem").absolute(), new_ec())
    settings = f"require_signatures = true\nsign_checkpoints = true\nidentity = '{key}'\n"
    Path("site.toml").write_text(f"[security]\n{settings}trusted = ['{key.with_suffix('.pub')}']")
    monkeypatch.setenv("MPIDL_SECURITY", "site.toml")
    assert main(["sign", "set"]) == 0
    compare({"u": U[:2]})
    with monkeypatch.context() as patch:  # the earlier commits have no signature of their own
        Path("job.toml").write_text(f"[security]\nsign_checkpoints = true\nidentity = '{key}'")
        patch.setenv("MPIDL_SECURITY", "job.toml")
        simulate(context, 3)
    assert "with signed commits" in capfd.readouterr().err
    assert main(["verify", "set"]) == main(["seal", "set", "--for=bob"]) == 0
    np.testing.assert_equal(read_dataset(SET)[0]["u"], U[:3])


@pytest.mark.ci
@pytest.mark.parametrize("rows", [1, 5])
def test_xarray_and_an_index_read_the_shards(rows):
    xarray = pytest.importorskip("xarray")
    axes = "variable", "y", "x"
    coordinates = {"variable": ["u", "v", "é"], "x": np.arange(41) / 2}
    with ShardWriter(SET, labels="b") as writer:
        writer.describe(axes={"a": axes, "b": axes}, coordinates=coordinates, units={"b": "K"})
        writer.append(a=U[:rows], b=-U[:rows])
    shard = xarray.load_dataset(SET / "shard-00000.h5", engine="h5netcdf")
    xarray.testing.assert_equal(
        shard.b, xarray.DataArray(-U[:rows], coordinates, ("sample", *axes))
    )
    assert main(["index", "set", "--out=index"]) == 0
    np.testing.assert_equal(read_dataset("index")[0]["a"], U[:rows])


@pytest.mark.parametrize("loses_pages", [False, True])
def test_a_failed_sync_is_repeated_but_commits_no_lost_page(loses_pages, context, monkeypatch):
    def sync(descriptor):
        if is_shard(descriptor):
            patch.undo()
            os.pwrite(descriptor, bytes(8 * loses_pages), 3 * PAGE)
            raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setenv("MPIDL_RETRY_SECONDS", "60")
    monkeypatch.setattr(outages, "FIRST_PAUSE", 0)
    simulate(context, 1)
    with monkeypatch.context() as patch, suppress(DataError):
        patch.setattr(os, "fsync", sync)
        simulate(context, 2)
    compare({"u": U[: 2 - loses_pages]})


def test_hosts_read_their_pages_back(monkeypatch):
    def sync(descriptor):
        if is_shard(descriptor):
            os.pwrite(descriptor, bytes(8), 3 * PAGE)

    monkeypatch.setattr(os, "fsync", sync)
    monkeypatch.setattr("mpidl.data.writing.shard_writer.confirm_shared", lambda *_: None)
    with raises(DataError, match="does not hold"):
        on_ranks(2, lambda context: simulate(replace(context, nodes=2)))


@pytest.mark.parametrize("quota", [50_000, 75_000, 81_000])
def test_a_full_quota_keeps_the_commits_and_frees_the_open_shard(quota, monkeypatch):
    def write(descriptor, data, offset, original=os.pwrite):
        written.append(len(data) * is_shard(descriptor))
        if sum(written) > quota:
            raise OSError(errno.EDQUOT, "Disk quota exceeded")
        return original(descriptor, data, offset)

    written = []
    with monkeypatch.context() as patch, raises(DataError, match="quota"):
        patch.setattr(os, "pwrite", write)
        on_ranks(3, simulate)
    assert len(compare({"u": U[:1]}).shards) == len(list(SET.rglob("*.h5")))
    on_ranks(2, simulate)
    compare({"u": U[:3]})


def lay_out(capacity, **sizes):
    fields = {name: Field("uint8", (size,), "other") for name, size in sizes.items()}
    return layout.DirectLayout(SampleSchema(fields, False), capacity)


@pytest.mark.parametrize(
    ("capacity", "sizes", "held", "group_rows"),
    [
        (10, {"a": 4, "b": 6, "c": 90}, "ab", 1),
        (11, {"a": 4, "b": 6, "c": 90}, "a", 10),
        (3, {"a": 40, "b": 60}, "", 3),
        (3, {"a": 600, "b": 900}, "", 1),
        (2, {"a": 4, "b": 6}, "a", 1),
    ],
)
def test_small_fields_are_held_and_only_several_groups_need_chunks(
    capacity, sizes, held, group_rows, monkeypatch
):
    monkeypatch.setattr(layout, "HELD_BYTES", 100)
    plan = lay_out(capacity, **sizes)
    assert ("".join(plan.held), plan.group_rows) == (held, group_rows)
    assert plan.locate_group(0) % PAGE == 0
    for rows in group_rows, group_rows + 1:
        metadata = plan.describe(rows)
        with SET.open("wb") as file:
            file.write(metadata.head.ljust(metadata.size - len(metadata.tail)) + metadata.tail)
        with h5py.File(SET) as file:
            chunked = {name for name in sizes if file[name].chunks}
        grouped = sizes.keys() - {*held}
        assert chunked == (grouped if rows > group_rows and len(grouped) > 1 else set())


@pytest.mark.parametrize(
    ("size", "counts"), [(3000, [7, 3, 3, 2]), (10_000, [2, 1]), (20_000, [1])]
)
def test_a_shard_is_first_buffered_then_written_in_steps_and_can_be_discarded(size, counts):
    shard = buffered.BufferedShard(SET, lay_out(15, x=size))
    samples = {"x": np.ones((30, size), "u1")}
    for count in counts:
        assert shard.add(samples, 2, 30) == count
    assert shard.rows == sum(counts) and SET.exists()
    assert [*map(len, shard.unwritten.values())] == {3000: [2], 10_000: [0], 20_000: []}[size]
    shard.discard()
    assert not SET.exists()


def test_pages_are_synced_once_report_progress_and_notice_a_truncation(monkeypatch):
    monkeypatch.setattr(os, "fsync", sync := Mock())
    monkeypatch.setattr(phases, "note_progress", progress := Mock())
    pages = HashedFile(SET)
    with closing(pages.file):
        for data, offset, expected in (b"a", 0, 0), (bytes(PAGE - 1), 1, 1):
            pages.write(data, offset)
            for _ in range(2):
                pages.sync()
            pages.read_back()
            assert SET.exists() == sync.call_count == progress.call_count / 2 == expected
        pages.file.truncate(0)
    with raises(DataError, match="does not hold"):
        pages.read_back()


def test_only_an_error_reopens_a_file_and_repeats_its_unsynced_writes(monkeypatch):
    def write(descriptor, data, offset, original=os.pwrite):
        offsets.append(offset)
        return original(descriptor, data[:2], offset)

    offsets, verify = [], Mock()
    monkeypatch.setenv("MPIDL_RETRY_SECONDS", "60")
    monkeypatch.setattr(outages, "FIRST_PAUSE", 0)
    monkeypatch.setattr(sharedfs, "refresh", refresh := Mock())
    monkeypatch.setattr(os, "pwrite", write)
    monkeypatch.setattr(os, "fsync", Mock(side_effect=[0, OSError(errno.EIO, "failed"), 0, 0]))
    with closing(RetriedFile(SET)) as file:
        for offset in 0, 3, 6:
            file.write(b"abc", offset)
            file.sync([(offset, 3)], verify)
    assert (SET.read_bytes(), offsets) == (b"abc" * 3, [0, 2, 3, 5, 3, 5, 6, 8])
    assert (verify.call_count, refresh.call_count, SET.stat().st_mode & 0o111) == (1, 2, 0)


@pytest.mark.parametrize("nodes", [1, 2])
def test_each_rank_syncs_and_other_hosts_do_so_before_the_index(nodes, monkeypatch):
    def record(name):
        original = getattr(HashedFile, name)
        monkeypatch.setattr(HashedFile, name, lambda *given: calls.append(name) or original(*given))

    calls = []
    for name in "sync", "summarize", "read_back":
        record(name)
    monkeypatch.setattr("mpidl.data.writing.shard_writer.confirm_shared", lambda *_: None)
    on_ranks(2, lambda context: simulate(replace(context, nodes=nodes), 1))
    expected = ["sync", "summarize", "sync", "read_back"] if nodes > 1 else ["summarize", "sync"]
    assert calls[::2] == calls[1::2] == expected
