"""Averages the table rows that Hogwild!'s nodes have changed, instead of whole tables."""

from __future__ import annotations

from itertools import accumulate, pairwise
from typing import TYPE_CHECKING

import numpy as np

from mpidl.collectives import Group
from mpidl.collectives.schedule import all_reduce_bytes
from mpidl.collectives.shared import map_one_array
from mpidl.nn import FlatParameters
from mpidl.nn.rows import RowIds, TableRows, unique_ids
from mpidl.sync.asynchronous.node_average import DATA, average_nodes
from mpidl.sync.asynchronous.progress import Transfer

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes


class ChangedRows:
    """One flag per table row, in a node's shared memory. Construction is collective on the node.

    It needs no lock: a rank sets a flag after it has changed the row, and the node's leader clears
    the flag before it reads the row. A concurrent change is thus part of this average or the next.
    """

    def __init__(self, parameters: FlatParameters, node: MPITypes.Intracomm) -> None:
        self._parameters = parameters
        slots = parameters.tables.slots
        edges = [0, *accumulate(slot.spec.shape[0] for slot in slots.values())]
        self._ranges = dict(zip(slots, pairwise(edges), strict=True))
        self._flags = map_one_array(node, edges[-1], np.bool_)

    def mark(self) -> None:
        """Flag the rows of the gradients that this rank has just applied."""
        for name, rows in self._parameters.tables.gradients.items():
            self._flags[slice(*self._ranges[name])][rows.index] = True

    def average(self, leaders: Group, *, is_adaptive: bool) -> Transfer[int]:
        """Average the rows that any node has flagged, and return the bytes sent. Collective.

        Args:
            is_adaptive: Average each row only over the nodes that have changed it. The other nodes
                would shorten a step whose length does not grow with the gradient.
        """
        parameters = self._parameters
        local = np.flatnonzero(self._flags)
        self._flags[local] = False
        gathered = yield from _all_gather_ids(local, leaders)
        sent = sum(ids.nbytes for ids in gathered[:-1])
        union = unique_ids(np.concatenate(gathered))
        for name, edges in self._ranges.items():
            ids = union[slice(*np.searchsorted(union, edges))] - edges[0]
            table = parameters.tables.view(name, parameters.values)
            snapshot = table[ids]
            weights = np.ones((ids.size, 1), table.dtype)
            if is_adaptive:
                places = ids + edges[0]
                weights[:, 0] = self._flags[places] | np.isin(places, local, assume_unique=True)
            message = np.hstack([snapshot * weights, weights])
            yield from average_nodes(message.reshape(-1), leaders)
            mean = message[:, :-1] / message[:, -1:]
            TableRows(ids, mean - snapshot).add_to(table, parameters.ops)
            sent += all_reduce_bytes(message.nbytes, leaders.size)
        return sent


def _all_gather_ids(local: RowIds, leaders: Group) -> Transfer[list[RowIds]]:
    """Pass arrays of any length around the ring, and return them in the order of arrival."""
    comm = leaders.comm
    source = (leaders.rank - 1) % leaders.size
    dest = (leaders.rank + 1) % leaders.size
    gathered = [local]
    for _ in range(leaders.size - 1):
        outgoing = gathered[-1]
        lengths = np.array([0, outgoing.size], np.int64)
        yield [comm.Irecv(lengths[:1], source, DATA), comm.Isend(lengths[1:], dest, DATA)]
        gathered.append(np.empty(lengths[0], np.int64))
        yield [comm.Irecv(gathered[-1], source, DATA), comm.Isend(outgoing, dest, DATA)]
    return gathered
