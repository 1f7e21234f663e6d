"""The ranks of a job as a grid: which of them divide the data, and which divide the model."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple

from mpidl.errors import ConfigError


class MeshCoordinates(NamedTuple):
    """The place of a rank on each axis of a mesh; see `Mesh`."""

    data: int
    expert: int
    pipeline: int
    sequence: int
    tensor: int


@dataclass(frozen=True)
class Mesh:
    """How many ranks there are on each axis. The last axis varies fastest.

    Neighboring ranks are usually on one node. Ranks that exchange activations many times in a step
    are neighbors; the ranks of a replica group meet once.

    Attributes:
        data: Replicas of the model; each takes its part of the global batch.
        expert: Ranks that have other experts and other samples.
        pipeline: Stages that the layers are cut into.
        sequence: Ranks that divide each sample along its first axis.
        tensor: Ranks that divide the parameters of each layer.
    """

    data: int = 1
    expert: int = 1
    pipeline: int = 1
    sequence: int = 1
    tensor: int = 1

    @classmethod
    def over(cls, ranks: int, *, data: int = -1, **sizes: int) -> Mesh:
        """The mesh of a job.

        Args:
            data: Replicas; -1: as many as there is room for, or 1 where another axis takes that.
            **sizes: Sizes of the other axes, one of which may be -1 too; those that are left out
                have the size 1.

        Raises:
            ConfigError: The ranks cannot be divided so.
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
        """Ranks that one replica is divided among."""
        return self.expert * self.pipeline * self.sequence * self.tensor

    def coordinates(self, rank: int) -> MeshCoordinates:
        """The place of a rank."""
        places = []
        for size in (self.tensor, self.sequence, self.pipeline, self.expert):
            rank, place = divmod(rank, size)
            places.append(place)
        return MeshCoordinates(rank, *reversed(places))


def _refuse(ranks: int, sizes: dict[str, int], *, fills: bool) -> ConfigError:
    """The error for sizes that do not fit the ranks; `fills`: another axis takes what is left."""
    count = math.prod(sizes.values())
    near = (ranks // count * count, ranks + -ranks % count) if fills else (count,)
    counts = " or ".join(str(one) for one in near if one)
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
