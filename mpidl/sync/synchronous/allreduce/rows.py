"""The all-reduce of sparse gradients.

The ranks all-gather their row ids, and then all-reduce the union of these rows as one dense array,
with zeros for the rows that a rank lacks. The sums therefore have the order of a dense all-reduce,
and are never longer than the tables. Any number of tables takes three collectives.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from mpidl.backend import Array
from mpidl.collectives import Group, all_gather, all_reduce
from mpidl.collectives.schedule import all_reduce_bytes
from mpidl.nn import FlatParameters
from mpidl.nn.rows import ABSENT, DENSE, RowIds, SparseTables, TableRows, count_rows, unique_ids


def all_reduce_rows(
    parameters: FlatParameters, group: Group, reduce: Callable[[Array], None]
) -> int:
    """Replace the gradients of the tables with their sums over the ranks. Collective.

    Args:
        reduce: Sums a flat array over the ranks in place.

    Returns:
        The number of bytes that this rank has sent.
    """
    tables = parameters.tables
    unions, sent = _unite_ids(tables, group)
    shapes = {}
    for name, ids in unions.items():
        height, width = tables.slots[name].spec.shape
        shapes[name] = (height if ids is None else ids.size), width
    message = np.zeros(sum(count * width for count, width in shapes.values()), parameters.dtype)
    start = 0
    for name, ids in unions.items():
        count, width = shapes[name]
        values = message[start : start + count * width].reshape(count, width)
        start += values.size
        if (local := tables.gradients.get(name)) is not None:
            if ids is None or local.ids is None:
                values[local.index] = local.values
            else:
                values[np.searchsorted(ids, local.ids)] = local.values
        tables.gradients[name] = TableRows(ids, values)
    reduce(message)
    return sent + all_reduce_bytes(message.nbytes, group.size)


def _unite_ids(tables: SparseTables, group: Group) -> tuple[dict[str, RowIds | None], int]:
    """Return the rows that have a gradient on any rank, and the number of bytes sent."""
    counts = np.array([count_rows(tables.gradients.get(name)) for name in tables.slots], np.int64)
    all_reduce(counts, comm=group, op="max", name="row counts")
    longest = dict(zip(tables.slots, counts.tolist(), strict=True))
    lengths = {name: count for name, count in longest.items() if count not in (ABSENT, DENSE)}
    message = np.full((group.size, sum(lengths.values())), ABSENT, np.int64)
    columns = {}
    start = 0
    for name, length in lengths.items():
        columns[name] = message[:, start : start + length]
        start += length
        if (local := tables.gradients.get(name)) is not None:
            columns[name][group.rank, : len(local.values)] = local.ids
    all_gather(message.reshape(-1), comm=group, name="row ids")
    unions: dict[str, RowIds | None] = {name: None for name in longest if longest[name] == DENSE}
    for name, ids in columns.items():
        unions[name] = unique_ids(ids[ids != ABSENT])
    return unions, message[1:].nbytes
