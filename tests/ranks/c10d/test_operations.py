"""Every operation gives gloo's result, for all dtypes, shapes and reductions."""

import itertools

import pytest

from mpidl.errors import CollectiveError

torch = pytest.importorskip("torch")
import torch.distributed as c10d  # noqa: E402
from torch.distributed import ReduceOp  # noqa: E402

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.filterwarnings("ignore::FutureWarning"),
    pytest.mark.default_device,
    pytest.mark.environments("host", "cuda", "rocm"),
    pytest.mark.ci,
]

FLOATS = [torch.float32, torch.float64, torch.float16, torch.bfloat16]
INTEGERS = [torch.int8, torch.uint8, torch.int32, torch.int64, torch.bool]
DTYPES = [*FLOATS, *INTEGERS]
SHAPES = [(), (0,), (2, 0), (3, 2)]


def sample(shape, dtype, salt=0):
    """Return small integers, which every dtype reduces exactly, that differ by rank and salt."""
    generator = torch.Generator().manual_seed(100 * c10d.get_rank() + salt)
    return torch.randint(0, 2 if dtype == torch.bool else 4, shape, generator=generator).to(dtype)


def samples(shape, dtype):
    return [sample(shape, dtype, 1 + rank) for rank in range(c10d.get_world_size())]


def finish(work):
    if work is not None:
        work.wait()


def all_reduce(shape, dtype, **options):
    x = sample(shape, dtype)
    finish(c10d.all_reduce(x, **options))
    return x


def all_reduce_coalesced(shape, dtype, **options):
    tensors = [sample(shape, dtype), sample((5,), dtype, 1)]
    finish(c10d.all_reduce_coalesced(tensors, **options))
    return tensors


def reduce(shape, dtype, **options):
    x, root = sample(shape, dtype), c10d.get_world_size() - 1
    finish(c10d.reduce(x, root, **options))
    return x if c10d.get_rank() == root else None


def reduce_scatter(shape, dtype, **options):
    output = sample(shape, dtype)
    finish(c10d.reduce_scatter(output, samples(shape, dtype), **options))
    return output


def reduce_scatter_tensor(shape, dtype, **options):
    output, whole = sample((1, *shape), dtype), torch.stack(samples(shape, dtype))
    finish(c10d.reduce_scatter_tensor(output, whole, **options))
    return output, whole


def broadcast(shape, dtype, **options):
    x = sample(shape, dtype)
    finish(c10d.broadcast(x, c10d.get_world_size() - 1, **options))
    return x


def all_gather(shape, dtype, **options):
    outputs = samples(shape, dtype)
    finish(c10d.all_gather(outputs, sample(shape, dtype), **options))
    return outputs


def all_gather_into_tensor(shape, dtype, **options):
    output = torch.stack(samples(shape, dtype))
    finish(c10d.all_gather_into_tensor(output, sample((1, *shape), dtype), **options))
    return output


def all_gather_coalesced(shape, dtype, **options):
    outputs = [list(pair) for pair in zip(samples(shape, dtype), samples((5,), dtype), strict=True)]
    inputs = [sample(shape, dtype), sample((5,), dtype)]
    finish(c10d.all_gather_coalesced(outputs, inputs, **options))
    return outputs


def gather(shape, dtype, **options):
    outputs = samples(shape, dtype) if c10d.get_rank() == 0 else None
    finish(c10d.gather(sample(shape, dtype), outputs, 0, **options))
    return outputs


def scatter(shape, dtype, **options):
    x, root = sample(shape, dtype), c10d.get_world_size() - 1
    inputs = samples(shape, dtype) if c10d.get_rank() == root else None
    finish(c10d.scatter(x, inputs, root, **options))
    return x


def all_to_all(shape, dtype, **options):
    outputs = [torch.zeros(shape, dtype=dtype) for _ in range(c10d.get_world_size())]
    finish(c10d.all_to_all(outputs, samples(shape, dtype), **options))
    return outputs


def all_to_all_uneven(shape, dtype, **options):
    rank, ranks = c10d.get_rank(), range(c10d.get_world_size())
    sent, received = [2 * rank + peer for peer in ranks], [2 * peer + rank for peer in ranks]
    output, x = sample((sum(received), *shape), dtype), sample((sum(sent), *shape), dtype, 1)
    finish(c10d.all_to_all_single(output, x, received, sent, **options))
    return output


def ring_shift(shape, dtype, group, async_op):
    rank, size = c10d.get_rank(), c10d.get_world_size()
    x, output = sample(shape, dtype), sample(shape, dtype, 1)
    if size > 1:
        calls = (c10d.isend, x, (rank + 1) % size), (c10d.irecv, output, (rank - 1) % size)
        for work in c10d.batch_isend_irecv([c10d.P2POp(*call, group) for call in calls]):
            work.wait()
    return output


REDUCING = [all_reduce, all_reduce_coalesced, reduce, reduce_scatter, reduce_scatter_tensor]
COPYING = [broadcast, all_gather, all_gather_into_tensor, all_gather_coalesced, gather, scatter]
COPYING += [all_to_all, all_to_all_uneven, ring_shift]


def compare(operation, shape, dtype, gloo, async_op=False, **options):
    with torch.device("cpu"):  # gloo cannot read the emulated GPU
        expected = operation(shape, dtype, group=gloo, async_op=False, **options)
    actual = operation(shape, dtype, group=None, async_op=async_op, **options)
    torch.testing.assert_close(
        actual,
        expected,
        rtol=0,
        atol=0,
        check_device=False,
        msg=lambda text: f"{shape} {dtype} {options}: {text}",
    )


@pytest.mark.core("broadcast")
@pytest.mark.ranks(1, 2, 3)
@pytest.mark.parametrize("operation", REDUCING + COPYING)
def test_dtypes_and_shapes(gloo, operation):
    cases = [((3, 2), dtype) for dtype in DTYPES] + [(shape, torch.float32) for shape in SHAPES]
    for index, (shape, dtype) in enumerate([*cases, ((), torch.bfloat16)]):
        compare(operation, shape, dtype, gloo, async_op=bool(index % 2))


@pytest.mark.slow
@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("operation", REDUCING + COPYING)
def test_large_tensors(gloo, operation):
    compare(operation, (600_001,), torch.float32, gloo)


@pytest.mark.ci("all_reduce")
@pytest.mark.slow
@pytest.mark.ranks(2, 4)
@pytest.mark.parametrize("operation", REDUCING)
def test_reductions(gloo, operation):
    for op, dtype in [
        *itertools.product([ReduceOp.PRODUCT, ReduceOp.MIN, ReduceOp.MAX], DTYPES),
        *itertools.product([ReduceOp.BAND, ReduceOp.BOR, ReduceOp.BXOR], INTEGERS),
        *itertools.product([ReduceOp.AVG], FLOATS),
    ]:
        compare(operation, (7,), dtype, gloo, op=op)


@pytest.mark.core
@pytest.mark.ranks(2, 3)
def test_the_average_of_integers_is_rounded_toward_zero(world):
    rank, size = world.rank(), world.size()
    local = torch.tensor([7, -7, 4]) * (rank == 0)
    expected = torch.tensor([7 // size, -(7 // size), 4 // size])
    results = [local.clone(), local.clone(), torch.empty_like(local), local.int()]
    fraction = local.float()
    c10d.all_reduce(results[0], ReduceOp.AVG)
    c10d.reduce(results[1], 0, ReduceOp.AVG)
    c10d.reduce_scatter(results[2], [local] * size, ReduceOp.AVG)
    world.allreduce([results[3], fraction], ReduceOp.AVG).wait()
    for index, result in enumerate(results):
        assert torch.equal(result, local if index == 1 and rank else expected)
    torch.testing.assert_close(fraction, torch.tensor([7, -7, 4]) / size)


@pytest.mark.host_only
def test_complex_and_strided_tensors(gloo):
    for operation in (all_reduce, broadcast, all_gather, all_to_all_uneven):
        compare(operation, (3,), torch.complex64, gloo)
    x = sample((4, 3), torch.float32)
    expected = x.clone()
    column = expected[:, 1].clone()
    c10d.all_reduce(column, group=gloo)
    expected[:, 1] = column
    c10d.all_reduce(x[:, 1])
    assert torch.equal(x, expected)


@pytest.mark.core
@pytest.mark.ranks(2, 3)
def test_sparse_all_reduce(gloo):
    dense = sample((5, 2), torch.float32) * c10d.get_rank()  # rank 0 has no entries
    actual, expected = dense.to_sparse(1), dense.to_sparse(1)
    c10d.all_reduce(expected, group=gloo)
    c10d.all_reduce(actual)
    assert torch.equal(actual.to_dense(), expected.to_dense())


@pytest.mark.core
@pytest.mark.ranks(2, 3)
def test_uneven_lists(world):
    """Gloo rejects these calls, and NCCL supports them."""
    rank, size = world.rank(), world.size()
    expected = [torch.full((peer,), float(peer)) for peer in range(size)]
    outputs = [torch.empty(peer) for peer in range(size)]
    c10d.all_gather(outputs, expected[rank])
    torch.testing.assert_close(outputs, expected)
    c10d.reduce_scatter(outputs[rank], expected)
    assert torch.equal(outputs[rank], expected[rank] * size)


def test_float16_overflows_to_infinity(world):
    x = torch.full((2,), 60_000.0, dtype=torch.float16)
    c10d.all_reduce(x)
    assert x.isinf().all()


def test_storage_stays_resizable(world):
    x = torch.ones(4)
    c10d.all_reduce(x)
    assert x.untyped_storage().resizable()


def test_inference_tensors_in_the_background(world):
    with torch.inference_mode():
        x = torch.ones(2, 2).t()
        assert c10d.all_reduce(x, async_op=True).wait(c10d.default_pg_timeout)
    assert (x == world.size()).all()


def test_short_forms_of_the_methods(world):
    x = torch.tensor([float(world.rank())])
    world.allreduce(x, ReduceOp.MAX).wait()
    assert x == world.size() - 1
    x += world.rank()
    world.broadcast(x, root=0).wait()
    world.allreduce([x]).wait()
    world.barrier().wait()
    assert x == (world.size() - 1) * world.size()


@pytest.mark.slow
@pytest.mark.host_only
def test_functional_and_coalesced_collectives(world, gloo):
    from torch.distributed import _functional_collectives as functional

    def run(group):
        x, y = sample((2 * world.size(), 3), torch.float32), sample((world.size(),), torch.float32)
        results = [
            functional.all_reduce(x, "avg", group),
            functional.all_gather_tensor(x, 0, group),
            functional.reduce_scatter_tensor(x, "sum", 0, group),
            functional.all_to_all_single(x, None, None, group),
            functional.broadcast(x, 1, group),
            *functional.all_reduce_coalesced([x, y], "max", group),
            *functional.all_gather_into_tensor_coalesced([x, y], group),
            *functional.reduce_scatter_tensor_coalesced([x, y], "sum", [0, 0], group),
        ]
        with c10d._coalescing_manager(group):
            c10d.all_reduce(x, group=group)
            c10d.all_reduce(y, group=group)
        return [result + 0 for result in results], x, y

    torch.testing.assert_close(run(world), run(gloo), rtol=0, atol=0)


def mismatched_calls(is_odd, size):
    """Return calls in which one rank differs from the others, or passes an invalid argument."""
    x, dtype = torch.ones(2), torch.int32 if is_odd else torch.float32
    whole, rows = torch.ones(2 * size), [2] * size
    return [
        lambda: c10d.all_reduce(torch.ones(2 + is_odd)),
        lambda: c10d.all_reduce(torch.ones(int(is_odd))),
        lambda: c10d.all_reduce(x.to(dtype)),
        lambda: c10d.all_reduce(x, ReduceOp.MAX if is_odd else ReduceOp.SUM),
        lambda: c10d.all_reduce(x, ReduceOp.BAND if is_odd else ReduceOp.SUM),
        lambda: c10d.all_reduce(x.to("meta") if is_odd else x),
        lambda: c10d.all_reduce(x.bool(), ReduceOp.AVG),
        lambda: c10d.all_reduce(x, c10d._make_nccl_premul_sum(2.0)),
        lambda: c10d.all_reduce(x.to(dtype), async_op=True).get_future().wait(),
        lambda: c10d.barrier() if is_odd else c10d.all_reduce(x),
        lambda: c10d.broadcast(x.to(dtype), 0),
        lambda: c10d.broadcast(x, int(is_odd)),
        lambda: c10d.all_gather_into_tensor(whole, x.to(dtype)),
        lambda: c10d.all_gather_into_tensor(whole.to(dtype), x.to(dtype)),
        lambda: c10d.all_gather_into_tensor(whole.repeat(9999 * is_odd), x.repeat(9999 * is_odd)),
        lambda: c10d.barrier() if is_odd else c10d.all_gather_into_tensor(whole, x),
        lambda: c10d.all_gather([torch.ones(2 + is_odd)] * size, torch.ones(2 + is_odd)),
        lambda: c10d.reduce_scatter_tensor(torch.ones(2 + is_odd), whole),
        lambda: c10d.gather(torch.ones(2 + is_odd), None if c10d.get_rank() else [x] * size),
        lambda: c10d.all_to_all_single(whole.to(dtype), whole.to(dtype).clone()),
        lambda: c10d.all_to_all_single(
            whole, whole.clone(), rows, [1, 3, *rows[2:]] if is_odd else rows
        ),
    ]


@pytest.mark.core
@pytest.mark.ranks(2, 3)
def test_mismatches_raise_on_all_ranks(world, monkeypatch):
    if not torch.empty(0).is_cpu:  # by default, NCCL's calls are not compared
        monkeypatch.setattr(world.connected(), "guard", "on")
    for call in mismatched_calls(world.rank() == 1, world.size()):
        with pytest.raises(RuntimeError) as raised:
            call()
        assert isinstance(raised.value, CollectiveError)
        x = torch.ones(1)
        c10d.all_reduce(x)
        assert x == world.size(), "the group remains usable"
