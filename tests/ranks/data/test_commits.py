"""A `ShardWriter` commits, continues, and joins the parts of samples."""

import math
import os
import sys
import tracemalloc
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest

from mpidl import fleet
from mpidl.data import FieldPart, Reader, ShardWriter
from mpidl.errors import DataError, MpidlError
from mpidl.fleet import stopping
from mpidl.storage import Operation, is_sealed, read_bytes, write_output
from tests.ranks.gpus import fresh_gpus
from tests.support.data.simulations import DIRECT, Simulation, read_dataset
from tests.support.raising import raises
from tests.support.security.keys import keys  # noqa: F401

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(3), pytest.mark.ci]
ONES = np.ones((2, 4))


@pytest.fixture
def folder(context, tmp_path):
    yield context.comm.bcast(tmp_path) / "set"
    context.barrier()


def slab(context, values=ONES, shift=0, shape=None):
    return FieldPart(values, 2 * context.rank + shift, shape or (2 * context.size, 4))


def continue_on_other_ranks(seed, folder, context):
    simulation = Simulation(seed)
    rng = np.random.default_rng(seed)
    for last in (int(rng.integers(3, simulation.steps)), None, None):
        is_member = context.rank < rng.integers(1, context.size + 1)
        team = context.select(int(is_member))
        with suppress(SystemExit):
            if is_member:
                simulation.run(folder, team, lambda step, last=last: step == last and sys.exit(0))
        team.comm.Free()
        context.barrier()
        with context.fail_together("comparing"):
            if context.is_root and last:
                simulation.check(folder, max(n for n in simulation.commits if n <= last))
            elif context.is_root:
                simulation.check_finished(folder)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [2, 3])
def test_jobs_continue_from_the_last_commit(seed, folder, context):
    continue_on_other_ranks(seed, folder, context)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(4, 24), *range(DIRECT, DIRECT + 6)])
def test_further_jobs_continue(seed, folder, context):
    continue_on_other_ranks(seed, folder, context)


@pytest.mark.parametrize("shared", [False, True])
def test_a_finished_dataset_grows(shared, folder, context):
    simulation = Simulation(2)
    rng = np.random.default_rng(2)
    for steps, options in ((range(7), {"shared": shared}), (range(7, 9), {"append": True})):
        with simulation.small_limits(), ShardWriter(folder, **options) as writer:
            writer.describe(axes={"u": ("variable", "y", "x")}, others="number")
            for step in steps:
                simulation.append(writer, simulation.draw_step(rng, step), step, context)
        simulation.check(folder, steps.stop)


def test_all_ranks_write_an_equal_share_once(folder, context, monkeypatch):
    def write(descriptor, data, offset, original=os.pwrite):
        written.append(len(data))
        return original(descriptor, data, offset)

    written = []
    whole = np.random.default_rng(0).random((3, 1001, 1003), np.float32)
    nodes = np.random.default_rng(0).permutation(1001)[context.rank :: context.size]
    columns = slice(*(1003 * (context.rank + n) // context.size for n in (0, 1)))
    monkeypatch.setattr(os, "pwrite", write)
    with ShardWriter(folder, append=True) as writer:
        writer.append_parts(
            pencils=FieldPart(whole[..., columns], (0, 0, columns), whole.shape),
            mesh=FieldPart(whole[:, nodes], (0, nodes), whole.shape),
        )
        writer.commit()
    assert sum(written) < 1.05 * 2 * whole.nbytes / context.size
    assert all((stored == whole).all() for stored in read_dataset(folder)[0].values())


def test_each_rank_gets_its_own_values(folder, context):
    with ShardWriter(folder) as writer:
        writer.commit(rank=context.rank)
    with ShardWriter(folder, append=True) as writer:
        assert writer.resume() == {"rank": context.rank}
    if context.is_root:
        with ShardWriter(folder, comm=context.alone(), append=True) as writer:
            with raises(DataError, option="all_ranks"):
                writer.resume()
            assert writer.resume(all_ranks=True) == [{"rank": n} for n in range(context.size)]


def test_invalid_parts_are_one_error_on_all_ranks(folder, context):
    faults = {
        "overlap": slab(context, shift=-1),
        "gap": None,
        "does not fit": slab(context, shift=9),
        "float32": slab(context, ONES.astype("f4")),
        r"\(9, 4\)": slab(context, shape=(9, 4)),
        "finite": slab(context, ONES * np.nan),
        "must be equal": ONES,
        "numbers": "text",
    }
    with ShardWriter(folder) as writer:
        for term, part in faults.items():
            with raises(DataError, column="u", match=term):
                writer.append_parts(u=part if context.rank == 1 else slab(context))
        writer.append_parts(u=slab(context, ONES * (context.rank + 2j)), z=3j)
    stored = read_dataset(folder)[0]
    assert stored["u"][0, ::2, 0].tolist() == [[rank, 2] for rank in range(context.size)]
    assert stored["z"].tolist() == [[0, 3]]


def test_faults_keep_the_last_commit(folder, context):
    faults = {
        "the dataset": lambda writer: writer.append(x=ONES[:, : 4 - (context.rank == 1)]),
        "as on rank 0": lambda writer: writer.describe(units={"x": str(context.rank)}),
        "units": lambda writer: [writer.describe(units={"x": "m"}), writer.append(x=ONES)],
        "equally often": lambda writer: context.rank == 1 or writer.commit(),
        "ZeroDivision": lambda writer: [
            writer.append(x=ONES),
            writer.commit(step=1 / context.rank),
        ],
        "generator": lambda writer: writer.commit(rng=context.rank or np.random.default_rng()),
    }
    with ShardWriter(folder) as writer:
        writer.append(x=ONES)
        writer.commit(step=1)
    for term, fault in faults.items():
        with pytest.raises(MpidlError, match=term), ShardWriter(folder, append=True) as writer:
            assert writer.resume() == {"step": 1}
            fault(writer)
        assert read_dataset(folder)[1].samples == 2 * context.size


def test_readers_and_other_writers_during_a_simulation(folder, context):
    with ShardWriter(folder, append=True) as writer:
        writer.append(x=ONES)
        writer.commit()
        with Reader(folder) as reader:
            writer.append(x=2 * ONES)
            writer.commit()
            assert (reader.read([(0, len(reader))])["x"] == 1).all()
        assert read_dataset(folder)[1].samples == 4 * context.size
        for option in ("append", "overwrite"):
            second = ShardWriter(folder, comm=context.alone(), **{option: True})
            with raises(DataError, match="is writing|has it open"), second:
                pass


def test_one_rank_decrypts_for_all(folder, context, keys):
    with Operation(), ShardWriter(folder) as writer:
        writer.append(x=ONES)
        if context.is_root:
            write_output(keys / "secret", b"1", ["alice"])
            read_bytes(keys / "secret")
    assert all(map(is_sealed, folder.iterdir()))


def test_parts_and_values_on_a_gpu(folder, context):
    with fresh_gpus() as cupy, ShardWriter(folder) as writer:
        writer.append_parts(u=slab(context, cupy.asarray(ONES)))
        writer.commit(u=cupy.asarray(ONES))
    with ShardWriter(folder, append=True) as writer:
        assert writer.resume()["u"].sum() * context.size == read_dataset(folder)[0]["u"].sum()


@pytest.mark.slow
@pytest.mark.parametrize("direct", [False, None])
def test_no_rank_holds_a_whole_sample(direct, folder, context):
    peaks = []
    for rows in (4, 4, 40):  # MiB; the first imports modules
        values = np.full((rows, 512, 256), float(context.rank))
        shape = (rows, 512 * context.size, 256)
        tracemalloc.start()
        with ShardWriter(folder, overwrite=True, direct=direct) as writer:
            writer.append_parts(u=FieldPart(values, (0, 512 * context.rank), shape))
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    assert peaks[2] < peaks[1] + values.nbytes // 4
    assert writer.manifest.fields["u"].statistics.mean == pytest.approx((context.size - 1) / 2)


@pytest.mark.core
def test_a_loop_without_an_optimizer_stops(context, monkeypatch, capfd):
    monkeypatch.setattr(stopping, "stops", stopping.Stops())
    monkeypatch.setattr(stopping.StopRequest, "install", lambda request: None)
    assert not any(fleet.should_stop(after=0) for _ in range(5))
    assert capfd.readouterr().err.count("comm=comm") == context.is_root
    assert not fleet.should_stop(after=math.inf, comm=context.comm)
    assert fleet.should_stop(after=0 if context.rank == 1 else None, comm=context)


@pytest.mark.slow
@pytest.mark.ranks(4)
def test_no_rank_writes_more_than_twice_its_share_of_a_mesh(context, folder):
    def count_written():
        return int(Path("/proc/self/io").read_text().split()[3])

    nodes = 2_000_000
    rng = np.random.default_rng(0)
    mesh = {name: ("node", rng.random(nodes)) for name in ("px", "py", "pz")}
    owned = rng.permutation(nodes)[context.rank :: context.size]
    written = []
    with ShardWriter(folder, append=True, direct=True, coordinates_once=True) as writer:
        writer.describe(axes={"p": "node"}, coordinates=mesh)
        for step in range(4):
            writer.append_parts(p=FieldPart(rng.random(len(owned)), (owned,), (nodes,)))
            writer.commit(step=step)
            written.append(count_written())
    assert np.diff(written).max() <= 2 * 8 * len(owned)
