"""Messages in pieces, as over TCP, give the same bits as whole messages."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import ml_dtypes
import numpy as np
import pytest

from mpidl import collectives
from mpidl.collectives import Group, transfer
from mpidl.collectives.algorithms import ALL_REDUCE
from mpidl.collectives.dispatch import AUTO_RING
from mpidl.comm.nodes import tcp
from mpidl.compression import create
from tests.support.collectives.pieces import group  # noqa: F401

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(2, 3, 4)]
LENGTHS = (16_383, 16_384, 49_153, 200_003)  # around one piece per message, and per block


def operations(group: Group) -> Iterator[Callable[[Any], Any]]:
    """Yield collectives that return their result, or leave it in their argument."""
    for name in (*ALL_REDUCE, AUTO_RING):
        if name != "nccl":
            yield partial(collectives.all_reduce, comm=group, algorithm=name)
    yield partial(collectives.all_reduce, comm=group, op="mean", algorithm="direct")
    yield partial(collectives.reduce_scatter, comm=group)
    yield partial(collectives.all_gather, comm=group, algorithm="ring")
    yield partial(collectives.all_gather, comm=group, algorithm="bruck")
    yield partial(collectives.broadcast, comm=group, root=1)
    yield partial(collectives.scatter, comm=group, root=1)
    yield partial(collectives.gather, comm=group, root=1)
    yield partial(collectives.reduce, comm=group, root=1)


def with_and_without_pieces(group: Group, operation: Any, values: Any) -> list[bytes]:
    results = []
    for group.piece in (0, tcp.PIECE):
        buffer = values.copy()
        result = operation(buffer)
        results.append((buffer if result is None else result).tobytes())
    return results


@pytest.mark.core("bfloat16")
@pytest.mark.ci("float32")
@pytest.mark.slow
@pytest.mark.parametrize("dtype", [np.float32, np.float64, ml_dtypes.bfloat16])
def test_pieces_do_not_change_a_bit(
    group: Group, dtype: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    if group.rank % 2:  # a node without the C kernels
        monkeypatch.setattr(transfer, "_kernel", lambda: None)
    for length in LENGTHS:
        values = np.random.default_rng(group.rank).normal(size=length).astype(dtype)
        for operation in operations(group):
            whole, in_pieces = with_and_without_pieces(group, operation, values)
            assert whole == in_pieces, (operation, length)


def test_compressed_and_exact_sums_keep_their_bits(group: Group) -> None:
    values = np.random.default_rng(group.rank).normal(size=700_000).astype(np.float32)
    for operation, length in (
        (lambda buffer: create("int8").reduce(buffer, group, "bucket"), 700_000),
        (partial(collectives.all_reduce, comm=group, exact=True), 1_000),
        (partial(collectives.all_reduce, comm=group, exact=True), 700_000),
    ):
        whole, in_pieces = with_and_without_pieces(group, operation, values[:length])
        assert whole == in_pieces


def test_only_messages_between_nodes_are_split(group: Group) -> None:
    sizes: list[tuple[int, int]] = []

    class Recording(type(group.comm)):
        def Isend(self, buffer: Any, dest: int, tag: int) -> Any:
            sizes.append((dest, buffer.nbytes))
            return super().Isend(buffer, dest, tag)

    plain, group.comm, group.piece = group.comm, Recording(group.comm), tcp.PIECE
    collectives.all_reduce(
        np.zeros(50_000 * group.size, np.float32), comm=group, algorithm=AUTO_RING
    )
    group.comm = plain
    right = (group.rank + 1) % group.size
    is_remote = group.nodes[right] != group.nodes[group.rank]
    assert max(sizes) == (right, tcp.PIECE if is_remote else 200_000)
    assert sum(nbytes for _, nbytes in sizes) == 2 * (group.size - 1) * 200_000


def test_shared_memory_is_not_taken_for_tcp(group: Group) -> None:
    assert group.piece == 0
    assert tcp.choose_piece(group.comm, group.nodes) == 0
