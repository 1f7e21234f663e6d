"""A `ShardWriter` loses and repeats no sample, on any rank counts and wherever its jobs end."""

import errno
import os
import random
import sys
from contextlib import suppress
from functools import partial
from itertools import product
from pathlib import Path

import h5py
import numpy as np
import pytest

from mpidl.comm import phases
from mpidl.data import FieldPart, ShardWriter
from mpidl.data.writing import journal, ledger, spool
from mpidl.errors import DataError, MpidlError
from tests.support.data.simulations import DIRECT, Simulation, read_dataset
from tests.support.power_cuts import cuts  # noqa: F401
from tests.support.raising import raises
from tests.support.thread_ranks import on_ranks

SET = Path("set")
ONES = np.ones((2, 4))


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class DrawnCuts:
    """Copies the dataset before some of its changes, without the unsynced bytes of its files."""

    def __init__(self, cuts, rng, patch):
        self.step = 0
        self.copies = {}
        self._cuts = cuts
        self._rng = rng
        for name in ("save_writer_record", "move", "save_manifest"):
            patch.setattr(ledger, name, partial(self._change, getattr(ledger, name)))

    def _change(self, function, *arguments):
        if self.step >= 3 and len(self.copies) < 2 and self._rng.random() < 0.3:
            copy = self._cuts.copy(SET, Path(f"cut-{len(self.copies)}"), keeps_names=True)
            self.copies[copy] = self.step
        return function(*arguments)


@pytest.mark.ci(*map(str, range(DIRECT + 2, DIRECT + 8)))
@pytest.mark.parametrize("seed", [*range(8), *range(DIRECT + 2, DIRECT + 8)])
def test_a_simulation_outlasts_exits_and_power_cuts(seed, cuts, monkeypatch):
    rng = random.Random(seed)
    simulation = Simulation(seed)
    last = rng.randrange(5, simulation.steps)

    def after_step(step):
        drawn.step = step
        if step == last:
            sys.exit(0)

    def committed(step):
        return max(each for each in simulation.commits if each <= step)

    with simulation.small_limits():
        with monkeypatch.context() as patch, pytest.raises(SystemExit):
            drawn = DrawnCuts(cuts, rng, patch)
            on_ranks(1 + seed % 8 // 2, partial(simulation.run, SET, after_step=after_step), seed)
        simulation.check(SET, committed(last))
        for copy, step in drawn.copies.items():
            with ShardWriter(copy, append=True) as writer:
                resumed = writer.resume()["step"]
            assert resumed in (committed(step), committed(step + 1))
            simulation.check(copy, resumed)
        folder = rng.choice([SET, *drawn.copies])
        on_ranks(rng.randint(1, 3), partial(simulation.run, folder), seed)
        simulation.check_finished(folder)


def test_a_batch_of_large_samples_is_written_directly(monkeypatch):
    monkeypatch.setattr("mpidl.data.writing.choice.DIRECT_BYTES", 8)
    monkeypatch.setattr("mpidl.data.writing.direct.layout.HELD_BYTES", 1 << 40)
    monkeypatch.setattr("mpidl.data.prepare.writer.choose_box_shape", lambda *field: (2, 3))
    fields = {"x": np.arange(63.0).reshape(3, 7, 3), "y": -np.arange(45.0).reshape(3, 5, 3)}
    with ShardWriter(SET) as writer:
        writer.append(**fields)
    with h5py.File(next(SET.glob("*.h5"))) as file:
        np.testing.assert_equal({name: file[name][:] for name in fields}, fields)


def to_fields(numbers):
    numbers = np.array(numbers, np.int64)
    return {"y": numbers % 2, "x": numbers[:, None] * np.ones(3)}


class DrawnJobs:
    """Draws the calls of jobs, and keeps the samples that they must leave as plain lists."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.has_parts = seed % 3 == 0
        self.samples = []
        self.tail = []  # what has followed the last commit of a job that ended normally
        self.values = []
        self.count = 0

    def draw(self, mode):
        rng = self.rng
        self.mode = mode
        self.size = rng.randint(1, 3)
        self.fails = mode != "new" and rng.random() < 0.3
        self.calls = [range(self.count, self.count + 2)]
        self.count += 2
        for _ in range(rng.randrange(7)):
            numbers = range(self.count, self.count + rng.randrange(5))
            self.calls.append(rng.choice([numbers, numbers, f"commit {self.count}"]))
            self.count += 5

    def run(self, context):
        options = {"append": self.mode in ("append", "resume"), "overwrite": self.mode == "replace"}
        with suppress(SystemExit), ShardWriter(SET, comm=context, **options) as writer:
            if self.mode == "resume":
                assert writer.resume(all_ranks=True) == self.values
            with raises(DataError, match="finite"):
                writer.append(y=[0], x=np.full((1, 3), np.nan))
            for call in self.calls:
                if isinstance(call, str):
                    writer.commit({"call": call}, third=context.rank == 2)
                elif self.has_parts:
                    for n in call:
                        at = slice(*(3 * (context.rank + k) // context.size for k in (0, 1)))
                        writer.append_parts(y=n % 2, x=FieldPart(np.full(3, 1.0 * n)[at], at, [3]))
                else:
                    fields = to_fields([n for n in call if n % context.size == context.rank])
                    writer.append(fields)
                    fields["x"][:] = -1  # the caller may reuse its arrays
            if self.fails:
                sys.exit(0)
        assert self.fails or writer.manifest == read_dataset(SET)[1]

    def expect(self):
        commits = [index for index, call in enumerate(self.calls) if isinstance(call, str)]
        if self.fails and not commits:
            return self.samples + self.tail
        if self.mode == "replace":
            self.samples = []
            self.values = []
        elif self.mode == "append":
            self.samples += self.tail
        self.tail = []
        for call in self.calls:
            if isinstance(call, str):
                self.samples += self.tail
                self.tail = []
                self.values = [{"call": call, "third": rank == 2} for rank in range(self.size)]
            else:
                self.tail += call
        if not commits and self.mode != "resume":
            self.samples += self.tail
            self.tail = []
        if self.fails:
            self.tail = []
        return self.samples + self.tail


@pytest.mark.parametrize("seed", range(10))
def test_drawn_jobs_leave_the_samples_of_a_list(seed, monkeypatch):
    monkeypatch.setattr(spool, "SHARD_BYTES", [90, 1000][seed % 2])
    jobs = DrawnJobs(seed)
    for mode in [
        "new",
        *jobs.rng.choices(["append", "resume", "replace"], [2, 3, 1], k=3),
        "resume",
    ]:
        if mode == "resume" and not jobs.values:  # the samples must stay as they are
            with raises(DataError, match="overwrite=True"), ShardWriter(SET, append=True) as writer:
                writer.resume()
            mode = "append"
        jobs.draw(mode)
        on_ranks(jobs.size, jobs.run, seed)
        expected = jobs.expect()
        stored, manifest = read_dataset(SET)
        order = slice(None) if jobs.has_parts else np.argsort(stored["x"][:, 0])
        np.testing.assert_equal({n: a[order] for n, a in stored.items()}, to_fields(expected))
        statistics = manifest.fields["x"].statistics
        assert [statistics.mean, statistics.std] == pytest.approx(
            [np.mean(expected), np.std(expected)]
        )
        assert {path.name for path in SET.rglob("*.h5")} == {s.file for s in manifest.shards}
        assert list(Path().iterdir()) == [SET] and not any(map(Path.is_dir, SET.iterdir()))


@pytest.mark.parametrize(("has_parts", "commits"), list(product([False, True], repeat=2)))
def test_shards_are_bounded_and_appear_while_the_job_runs(has_parts, commits, monkeypatch):
    monkeypatch.setattr(spool, "SHARD_BYTES", 20 if has_parts else 24)  # three samples
    marks = []
    monkeypatch.setattr(phases, "commit_listeners", [marks.append])

    def run(context):
        visible = []
        with ShardWriter(SET, comm=context, append=commits) as writer:
            for n in range(22):
                if has_parts:
                    writer.append_parts(x=1.0 * n)
                elif n // 11 == context.rank:
                    writer.append(x=[1.0 * n])
                if commits:
                    writer.commit()
                if commits and context.is_root:
                    visible.append(read_dataset(SET)[1].samples)
        return visible

    visible = on_ranks(2, run)[0]
    stored, manifest = read_dataset(SET)
    assert stored["x"].tolist() == list(range(22))
    if commits:  # whenever the dataset has doubled, or the journals are full
        assert sorted(set(visible)) == (
            [1, 2, 4, 8, 14, 20] if has_parts else [1, 2, 4, 7, 10, 14, 17, 20]
        )
        assert len(set(marks)) == 22  # the supervisor sees each commit as progress
    else:
        sizes = [shard.samples for shard in manifest.shards]
        assert sizes == ([3] * 7 + [1] if has_parts else [3, 3, 3, 2] * 2)


@pytest.mark.parametrize("seed", range(2))
def test_a_shared_file_of_parts_or_batches_grows(seed, context):
    simulation = Simulation(seed)
    rng = np.random.default_rng(seed)
    batches = [simulation.draw_step(rng, step) for step in range(7)]

    def write(ranks, steps, **options):
        with ShardWriter(SET, comm=ranks, **options) as writer:
            writer.describe(axes={"u": ("variable", "y", "x")})
            writer.describe(others="number")
            for step in steps:
                simulation.append(writer, batches[step], step, ranks)
        return writer.manifest

    with simulation.small_limits():
        manifest = write(context, range(5), shared=True)
        assert (manifest.layout, len(manifest.shards)) == ("shared", 1)
        on_ranks(2, partial(write, steps=[5, 6], append=True))
    simulation.check(SET, 7)


def make_mistakes(context):
    is_last = context.rank == 1
    open_writer = partial(ShardWriter, SET, comm=context)

    def slab(values=ONES, shift=0, shape=(4, 4)):
        return FieldPart(values, 2 * context.rank + shift, shape)

    with raises(DataError, match="no samples"), open_writer():
        pass
    with raises(DataError, column="x"), open_writer() as writer:
        writer.append(x=ONES[:, context.rank :])
    with open_writer() as writer:
        for term, part in [
            ("overlap", slab(shift=-1)),
            ("gap", None),
            ("does not fit", slab(shift=1)),
            ("does not fit", slab(shift=-3)),
            ("does not fit", FieldPart(ONES, slice(0, 4, 4), (4, 4))),
            ("does not fit", FieldPart(ONES, slice(2, 3), (4, 4))),
            ("float32", slab(ONES.astype("f4"))),
            ("finite", slab(ONES * np.nan)),
            ("must be equal", ONES),
            ("numbers", "text"),
        ]:
            with raises(DataError, column="x", match=term):
                writer.append_parts(x=part if is_last else slab())
        writer.append_parts(x=slab())
        writer.commit(rank=context.rank)
        with raises(DataError, match="is writing|has it open"), open_writer(append=True):
            pass
    with raises(DataError, match="not open"):
        writer.append(x=ONES)
    x = np.ones((1, 4, 4))
    for term, mistake in [
        ("the dataset", lambda: writer.append(x=x[:, context.rank :])),
        ("first batch", lambda: [writer.append(x=x), writer.append(x=x.astype("f4"))]),
        ("sample 1 holds", lambda: [writer.append(x=x), writer.append(x=x * np.nan)]),
        ("same number", lambda: writer.append(x=x, y=[1, 2])),
        ("same number", lambda: writer.append(x=1)),
        ("as on rank 0", lambda: writer.describe(units={"x": str(context.rank)})),
        ("equally often", lambda: is_last or writer.commit()),
        ("cannot follow", lambda: [writer.append_parts(x=x[0]), writer.resume()]),
        ("cannot follow", lambda: [writer.append(x=x), writer.describe()]),
        ("ZeroDivision", lambda: [writer.append(x=x), writer.commit(step=1 / context.rank)]),
    ]:
        with raises(MpidlError, match=term), open_writer(append=True) as writer:
            assert writer.resume() == {"rank": context.rank}
            mistake()
    for options in [
        {},
        {"append": True, "missing": is_last},
        {"append": True, "shared": True},
        {"append": True, "overwrite": True},
        {"overwrite": True, "shared": True, "compression": "lzf"},
    ]:
        with raises(DataError), open_writer(**options):
            pytest.fail(f"{options} was accepted")


def test_mistakes_of_one_rank_keep_the_last_commit():
    on_ranks(2, make_mistakes)
    with ShardWriter(SET, append=True, missing=True) as writer:
        with raises(DataError, option="all_ranks"):
            writer.resume()
        writer.append(x=np.full((1, 4, 4), np.nan))
    for method, option in [("resume", "append"), ("commit", "shared")]:
        with raises(DataError, option=option), ShardWriter("new", shared=True) as writer:
            getattr(writer, method)()
    with ShardWriter(SET, append=True) as writer:
        writer.append(x=np.ones((2, 4, 4)))
    assert writer.manifest.samples == 4 and writer.manifest.fields["x"].missing


@pytest.mark.parametrize("missing", [False, True])
def test_fields_that_follow_an_empty_commit_are_kept(missing):
    with pytest.raises(SystemExit), ShardWriter(SET, append=True, missing=missing) as writer:
        writer.commit(step=0)
        writer.append(x=ONES)
        writer.commit(step=1)
        sys.exit(0)
    with raises(DataError, column="x"), ShardWriter(SET, append=True) as writer:
        writer.append(x=ONES[:, 1:])
    assert read_dataset(SET)[0]["x"].tolist() == ONES.tolist()


def test_a_later_job_rejects_missing_values_unless_it_allows_them():
    with ShardWriter(SET, append=True) as writer:
        writer.append(x=ONES)
    with raises(DataError, match="finite"), ShardWriter(SET, append=True) as writer:
        writer.append(x=ONES * np.nan)


def test_an_error_that_other_ranks_have_agreed_on_reaches_all_writers():
    def run(context):
        with raises(MpidlError, match="diverged"), ShardWriter(SET, comm=context) as writer:
            writer.append(x=ONES)
            writer.commit()
            if context.rank == 1:
                raise MpidlError("the solver's team has diverged", agreed=True)
            writer.append(x=ONES)
            writer.commit()

    on_ranks(2, run)
    assert read_dataset(SET)[1].samples == 4


@pytest.mark.parametrize("is_signed", [False, True])
def test_a_journal_outlasts_short_writes_and_detects_any_damage(is_signed, rng, monkeypatch):
    write = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda file, data, offset: write(file, data[:5], offset))
    monkeypatch.setattr(journal, "FRAME_BYTES", 16)
    written = journal.SampleJournal(Path("journal"), None, is_signed=is_signed)
    blocks = [rng.integers(0, 256, size, np.uint8) for size in (1, 9, 8, 7, 2, 33, 0, 16, 3)]
    for block in blocks:
        written.write(block)
    read = partial(journal.read_journal, written.path, written.start, written.flush(), None)
    written.close()
    assert b"".join(read()) == b"".join(blocks)
    content = written.path.read_bytes()
    for index, byte in enumerate(content):
        for rest in (b"", bytes([byte ^ 1]) + content[index + 1 :]):
            written.path.unlink()  # some file systems flush a file that is truncated
            written.path.write_bytes(content[:index] + rest)
            with raises(DataError, file=written.path):
                list(read())


@pytest.mark.parametrize("has_parts", [False, True])
@pytest.mark.parametrize("step", ["pwrite", "fsync", "move", "save_manifest"])
def test_an_error_that_the_program_ignores_publishes_no_gap(step, has_parts, monkeypatch):
    def fail(*arguments):
        patch.undo()
        raise OSError(errno.ENOSPC, "No space left on device")

    def run(context):
        with ShardWriter(SET, comm=context, append=True) as writer:
            for n in range(writer.resume().get("done", 0), 4):
                if n == failing and context.is_root:
                    patch.setattr(os if hasattr(os, step) else ledger, step, fail)
                with suppress(MpidlError):
                    if has_parts:
                        writer.append_parts(x=[1.0 * n] if context.rank else None)
                    elif context.is_root:
                        writer.append(x=[[1.0 * n]])
                with suppress(MpidlError):
                    writer.commit(done=n + 1)

    monkeypatch.setattr(journal, "FRAME_BYTES", 8)
    failing = 3
    with monkeypatch.context() as patch, raises(MpidlError, match="space"):
        on_ranks(2, run)
    failing = None
    on_ranks(2, run)
    assert read_dataset(SET)[0]["x"].ravel().tolist() == [0, 1, 2, 3]


def test_only_an_intact_dataset_or_an_empty_folder_is_continued():
    with ShardWriter(SET, append=True) as writer:
        writer.commit(step=0)
    with ShardWriter(SET, append=True, labels="z", compression="gzip") as writer:
        assert writer.resume() == {"step": 0}
        writer.append(z=np.full((1, 999), 1 + 2j), y=[1])
        writer.append_parts(z=FieldPart(np.full(999, 3j), (), [999]), y=0)
    stored, manifest = read_dataset(SET)
    assert stored["z"][:, -1].tolist() == [[1, 2], [0, 3]]
    assert [manifest.fields[name].role for name in "yz"] == ["feature", "label"]
    os.truncate(SET / manifest.shards[0].file, 100)
    for folder in (SET, "."):
        with raises(DataError), ShardWriter(folder, append=True):
            pytest.fail(f"{folder} was opened")


@pytest.mark.parametrize("commits", [(), (6, 8, 13), (6, 9, 13), (6, 8)])
def test_parts_keep_their_order_across_unpublished_commits(commits, monkeypatch):
    def run(context):
        with ShardWriter(SET, comm=context) as writer:
            for n in range(1, 14):
                writer.append_parts(x=1.0 * n)
                if n in commits:
                    writer.commit()

    monkeypatch.setattr(spool, "SHARD_BYTES", 16)  # two samples
    on_ranks(2, run)
    assert read_dataset(SET)[0]["x"].tolist() == list(range(1, 14))


@pytest.mark.parametrize("has_resumed", [False, True])
def test_resume_keeps_the_samples_of_a_job_without_a_commit(has_resumed):
    with ShardWriter(SET, append=True) as writer:
        assert not (has_resumed and writer.resume())
        writer.append(x=[1.0, 2.0])
    with raises(DataError, match="no commit"), ShardWriter(SET, append=True) as writer:
        writer.resume()
    with ShardWriter(SET, append=True) as writer:
        writer.commit(step=2)
    with ShardWriter(SET, append=True) as writer:
        assert writer.resume() == {"step": 2}
        writer.append(x=[3.0])
    assert read_dataset(SET)[0]["x"].tolist() == [1, 2, 3]


def test_resume_continues_a_dataset_of_an_earlier_release_without_a_commit(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("mpidl.data.schema.manifest.VERSION", 14)
        with ShardWriter(SET) as writer:
            writer.append(x=[1.0, 2.0])
    with ShardWriter(SET, append=True) as writer:
        assert not writer.resume()
        writer.append(x=[3.0])
    assert read_dataset(SET)[0]["x"].tolist() == [1, 2, 3]
