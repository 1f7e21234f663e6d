"""The device mesh: the ranks of a job arranged on data- and model-parallel axes."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple

from mpidl.errors import ConfigError


class MeshCoordinates(NamedTuple):
    """The index of a rank on each axis of a `Mesh`."""

    data: int
    expert: int
    pipeline: int
    sequence: int
    tensor: int


@dataclass(frozen=True)
class Mesh:
    """The number of ranks on each parallel axis; see `ParallelConfig` for the axes.

    The last axis varies fastest, so the ranks that communicate most are usually on the same node.
    """

    data: int = 1
    expert: int = 1
    pipeline: int = 1
    sequence: int = 1
    tensor: int = 1

    @classmethod
    def over(cls, ranks: int, *, data: int = -1, **sizes: int) -> Mesh:
        """Build the mesh for a job of `ranks` ranks.

        Args:
            data: Number of replicas. -1 uses all remaining ranks, or means 1 if another size is -1.
            **sizes: Sizes of the other axes (default 1); one of them may be -1.

        Raises:
            ConfigError: The sizes do not match the number of ranks.
        """
        filled = next((name for name, size in sizes.items() if size == -1), "data")
        given = {"data": data, **sizes}
        if filled != "data" and data == -1:
            del given["data"]
        if given[filled] == -1:
            del given[filled]
            left, rest = divmod(ranks, math.prod(given.values()))
            if left and not rest:
                return cls(**given | {filled: left})
        elif math.prod(given.values()) == ranks:
            return cls(**given)
        raise _refuse(ranks, given, fills=filled not in given)

    @property
    def model(self) -> int:
        """Return the number of ranks per model replica."""
        return self.expert * self.pipeline * self.sequence * self.tensor

    def coordinates(self, rank: int) -> MeshCoordinates:
        places = []
        for size in (self.tensor, self.sequence, self.pipeline, self.expert):
            rank, place = divmod(rank, size)
            places.append(place)
        return MeshCoordinates(rank, *reversed(places))


def _refuse(ranks: int, sizes: dict[str, int], *, fills: bool) -> ConfigError:
    """Return the error for axis sizes that do not fit `ranks`. `fills` is True if a size is -1."""
    count = math.prod(sizes.values())
    near = (ranks // count * count, ranks + -ranks % count) if fills else (count,)
    counts = " or ".join(str(total) for total in near if total)
    sizes = {name: size for name, size in sizes.items() if size > 1} or sizes
    name, size = max(sizes.items(), key=lambda item: item[1])
    rest = count // size
    fitting = _divisors(ranks // rest) if ranks % rest == 0 else []
    others = f", or set parallel.{name} to one of {fitting}" if fitting and fills else ""
    listed = " x ".join(f"{size} ({name})" for name, size in sizes.items())
    return ConfigError(
        f"{ranks} rank(s) cannot be divided into {listed}",
        setting=f"parallel.{name}",
        remedy=f"start {counts} ranks{others}",
        agreed=True,
    )


def _divisors(number: int) -> list[int]:
    small = [divisor for divisor in range(1, math.isqrt(number) + 1) if number % divisor == 0]
    return sorted({*small, *(number // divisor for divisor in small)})
