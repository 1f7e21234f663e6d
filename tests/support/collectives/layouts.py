"""Runs each collective on three ranks whose arrays have different layouts."""

import numpy as np

from mpidl import collectives


def check_layouts(job, convert, to_host):
    """Compare with NumPy. `convert` copies a NumPy array into the library under test."""
    layouts = [
        convert,
        lambda array: convert(array.T.copy()).T,
        lambda array: convert(array.repeat(2, axis=-1))[..., ::2],
    ]

    def check(array, expected):
        np.testing.assert_array_equal(to_host(array).ravel(), np.ravel(expected))

    for turn, shape in enumerate([(3, 4), (6, 2), (2, 6), (12,)]):
        arrange = layouts[(job.rank + turn) % 3 if len(shape) > 1 else job.rank % 2 * 2]
        parts = np.random.default_rng(turn).integers(0, 99, (3, *shape)).astype("f4")
        _check_calls(job, parts, arrange, check)
    arrange = layouts[job.rank]
    for counts, dtype in [
        ((2, 0, 3), "f8"),
        ((2, 2, 2), "i4"),
        ((0, 0, 0), "f4"),
        ((0, 2, 1), "?"),
    ]:
        parts = [np.arange(3 * n).reshape(n, 3) * (r + 1) for r, n in enumerate(counts)]
        whole = collectives.all_gather_rows(arrange(parts[job.rank].astype(dtype)), comm=job)
        expected = np.concatenate(parts).astype(dtype)
        np.testing.assert_array_equal(to_host(whole), expected, strict=True)


def _check_calls(job, parts, arrange, check):
    rank = job.rank
    blocks = parts.reshape(3, 3, 4)
    total = blocks.sum(axis=0)
    gathered = [blocks[r, r] for r in range(3)]
    for name, options, expected in [
        ("all_reduce", {}, total),
        ("all_reduce", {"algorithm": "ring"}, total),
        ("reduce", {}, total),
        ("broadcast", {"root": 1}, parts[1]),
        ("gather", {}, gathered),
        ("all_gather", {}, gathered),
        ("scatter", {}, blocks[0, rank]),
        ("reduce_scatter", {}, total[rank]),
    ]:
        x = arrange(parts[rank])
        block = getattr(collectives, name)(x, comm=job, **options)
        if block is not None:
            check(block, expected)
            check(x.reshape(3, 4)[rank], expected)
        elif rank == 0 or name not in ("reduce", "gather"):
            check(x, expected)
    collectives.all_to_all(arrange(parts[rank]), x, comm=job)
    check(x, blocks[:, rank])
    x = arrange(parts[rank])
    halo = collectives.Exchange((rank + 1) % 3, (8, 12), (rank - 1) % 3, (0, 4), False)
    collectives.run_rounds([halo], x, comm=job, what="halo")
    check(x, [blocks[rank - 1, 2], *blocks[rank, 1:]])
    if rank == 2:
        collectives.send(arrange(parts[2]), 1, comm=job)
    elif rank == 1:
        collectives.recv(x, 2, comm=job)
        check(x, parts[2])
    assert len(set(job.allgather_object(_count_collectives(job), int))) == 1


def _count_collectives(job):
    group = collectives.get_group(job)
    return group.count - group.pairwise
