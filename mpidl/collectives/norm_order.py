"""Verifies that all ranks are in the same layer before synchronized batch norm sums anything.

Sums are matched only by their order and size. Each rank therefore first announces its *place*, such
as "batch norm blocks.1.bn", or that its pass has ended. This is a message between the hosts, which
waits for no GPU.
"""

from __future__ import annotations

from functools import lru_cache
from hashlib import blake2b

import numpy as np

from mpidl.collectives.api import all_reduce
from mpidl.collectives.group import Group
from mpidl.comm import objects
from mpidl.comm.hangs.missing_ranks import format_missing_ranks
from mpidl.errors import ConfigError

SAME_PATH = "let all ranks take the same path through the module"


@lru_cache(maxsize=4096)
def hash_place(place: str) -> int:
    """Return a non-negative digest of 56 bits."""
    return int.from_bytes(blake2b(place.encode(), digest_size=7).digest())


def different_norms_error(group: Group, place: str) -> ConfigError:
    """Return the error that names each rank's place. Collective."""
    places = objects.allgather(group.comm, f"has reached {place}", str)
    lines = format_missing_ranks(dict(zip(group.world, places, strict=True)))
    return ConfigError(
        f"all ranks must run the same synchronized batch norm layers, but {'; '.join(lines)}",
        setting="model.synchronized",
        remedy=f"{SAME_PATH}, or set model.synchronized = false for per-rank statistics",
        agreed=True,
    )


class NormOrder:
    """Compares the places of a group's ranks. Its methods are collective.

    Args:
        passes_match: Whether all ranks are known to run the same passes. A custom loop need not do
            so if its batch norms are frozen, so ends are then compared only after a first layer.
    """

    def __init__(self, group: Group, *, passes_match: bool) -> None:
        self._group = group
        self._extremes = np.zeros(2, np.int64)
        self._checked_passes = {"forward", "backward"} if passes_match else set()

    def enter(self, place: str, direction: str) -> None:
        """Raise ConfigError unless all ranks are at `place` in a "forward" or "backward" pass."""
        self._checked_passes.add(direction)
        extremes = self._extremes
        extremes[0] = digest = hash_place(place)
        extremes[1] = -digest
        all_reduce(extremes, comm=self._group, op="max", name="order of batch norm layers")
        if extremes[0] != -extremes[1]:
            raise different_norms_error(self._group, place)

    def checks_end(self, direction: str) -> bool:
        """Return whether the end of such a pass must be announced. Not collective."""
        return direction in self._checked_passes
