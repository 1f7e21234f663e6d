"""Compare the collectives of CuPy arrays with NumPy, over NCCL and over the ring."""

import cupy
import ml_dtypes
import numpy as np

import mpidl
from mpidl import collectives
from mpidl.collectives.group import get_group

job = mpidl.init()
mpidl.create_ops("gpu")
rank, size = job.rank, job.size


def check(name, actual, expected):
    wide = [np.asarray(array).astype("c16") for array in (actual.get(), expected)]
    np.testing.assert_array_equal(*wide, err_msg=name)


def check_all(dtype, length):
    parts = [
        np.random.default_rng([r, length]).integers(1, 5, length).astype(dtype) for r in range(size)
    ]
    total = sum(parts[1:], parts[0])
    blocks = [slice(r * length // size, (r + 1) * length // size) for r in range(size)]
    joined = np.concatenate([part[block] for part, block in zip(parts, blocks, strict=True)])
    cases = [  # the collective, its options, and this rank's result; None if it has none
        ("all_reduce", {}, total),
        ("all_reduce", {"algorithm": "ring"}, total),
        ("all_gather", {}, joined),
        ("broadcast", {"root": 1}, parts[1]),
        ("gather", {}, None if rank else joined),
        ("reduce", {}, None if rank else total),
    ]
    for name, options, expected in cases:
        array = cupy.asarray(parts[rank])
        getattr(collectives, name)(array, comm=job, **options)
        if expected is not None:
            check(f"{name} {options} of {length} {np.dtype(dtype)}", array, expected)
    block = collectives.reduce_scatter(cupy.asarray(parts[rank]), comm=job)
    check("reduce_scatter", block, total[blocks[rank]])
    block = collectives.scatter(cupy.asarray(parts[rank]), comm=job, root=1)
    check("scatter", block, parts[1][blocks[rank]])


for dtype in ("f4", "i8", "c8", ml_dtypes.bfloat16):
    for length in (1, 6, 7, 100_003):
        check_all(dtype, length)
check_all("f4", 5_000_003)
array = cupy.asarray(np.array([np.nan if rank else 1, rank], "f4"))
collectives.all_reduce(array, comm=job, op="max")
check("max with NaN", array, [np.nan, size - 1])
received = cupy.empty(size, "f4")
collectives.all_to_all(cupy.asarray(np.arange(size, dtype="f4") + 10 * rank), received, comm=job)
check("all_to_all", received, 10 * np.arange(size) + rank)
route = get_group(job).route
assert route.by_nccl is not None, route.words
