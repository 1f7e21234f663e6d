"""Communication graphs for gossip averaging: neighbors, mixing weights and spectral gap.

Mixing matrices are column-stochastic. All but those of the directed random graph are doubly
stochastic, so averaging preserves the mean over ranks.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache, lru_cache
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from mpidl.errors import ConfigError
from mpidl.options import Place, Positive, Section

Edges = Sequence[Sequence[int]]
Columns = tuple[dict[int, float], ...]  # receiver -> weight, for each rank
KEPT = 16  # cached steps; covers a full period for up to 65,536 ranks


@dataclass(frozen=True)
class MixingWeights:
    """One rank's mixing weights in one step.

    Attributes:
        own: Weight of the rank's own value.
        sends: (destination, weight) pairs.
        receives: Source ranks in ascending order.
    """

    own: float
    sends: tuple[tuple[int, float], ...]
    receives: tuple[int, ...]


@dataclass(frozen=True)
class Graph:
    """A communication graph over the ranks.

    "exponential" (one peer a step, 1, 2, 4, ... ranks away: Assran et al., 2019) and "random" (a
    new matching in each step) change with the step; the others are the same in every step.

    Attributes:
        kind: "ring", "torus", "exponential", "random", "complete" or "custom".
        size: Number of ranks.
        edges: Undirected edges of a "custom" graph.
        directed: Whether a "random" graph is directed, so that each rank sends to one random peer
            (stochastic gradient push, SGP).
    """

    kind: str
    size: int
    seed: int = 0
    edges: tuple[tuple[int, int], ...] = ()
    directed: bool = False

    @property
    def period(self) -> int:
        """Steps after which the graph repeats; 0 for random ones."""
        if self.kind == "random":
            return 0
        return max(1, (self.size - 1).bit_length()) if self.kind == "exponential" else 1

    def mixing(self, rank: int, step: int) -> MixingWeights:
        """Return the mixing weights of `rank` in `step`."""
        columns = self._columns(step)
        column = columns[rank]
        sends = tuple((other, weight) for other, weight in sorted(column.items()) if other != rank)
        receives = tuple(
            other for other, weights in enumerate(columns) if weights.get(rank) and other != rank
        )
        return MixingWeights(column.get(rank, 0.0), sends, receives)

    def _columns(self, step: int) -> Columns:
        """Return the sparse columns of the mixing matrix of a step."""
        return _columns(self, step % self.period if self.period else step)

    def matrix(self, step: int) -> NDArray[np.float64]:
        """Return the (size, size) mixing matrix of a step: new = matrix @ old."""
        result = np.zeros((self.size, self.size))
        for rank, weights in enumerate(self._columns(step)):
            for other, weight in weights.items():
                result[other, rank] = weight
        return result

    def spectral_gap(self) -> float:
        """Return the spectral gap (0 to 1): the larger it is, the faster the replicas converge.

        On average, a step multiplies the distance from consensus by at most 1 - gap. For random
        graphs this holds for the root mean square of the distance.
        """
        if self.size == 1:
            return 1.0
        if not self.period:
            return 1.0 - math.sqrt(self._mean_square())
        product = np.eye(self.size)
        for step in range(self.period):
            product = self.matrix(step) @ product
        rate = float(np.linalg.norm(product - 1 / self.size, 2)) ** (1 / self.period)
        return 1.0 - min(rate, 1.0) if rate > 1e-9 else 1.0

    def _mean_square(self) -> float:
        """Return the expected contraction of the squared consensus distance in one random step."""
        others = self.size - 1
        if self.directed:  # two columns meet where one pushes to the other, or both to a third
            return 0.5 - 1 / (2 * others) - (others - 1) / (4 * others**2)
        matched = 1.0 if self.size % 2 == 0 else others / self.size
        return 1 - matched / 2 - matched / (2 * others)


@lru_cache(KEPT)
def _columns(graph: Graph, step: int) -> Columns:
    """Return the sparse columns of the mixing matrix; `step` is reduced modulo the period."""
    size = graph.size
    if size == 1:
        return ({0: 1.0},)
    if graph.kind == "complete":
        return (dict.fromkeys(range(size), 1 / size),) * size
    if graph.kind == "exponential":
        return tuple({rank: 0.5, (rank + (1 << step)) % size: 0.5} for rank in range(size))
    if graph.kind == "random":
        return _directed(graph, step) if graph.directed else _matched(graph, step)
    adjacency = _neighbors(graph)
    columns = []
    for rank, neighbors in enumerate(adjacency):
        # Metropolis weights: symmetric whatever the degrees are
        weights = {
            other: 1 / (1 + max(len(neighbors), len(adjacency[other]))) for other in neighbors
        }
        columns.append(weights | {rank: 1 - sum(weights.values())})
    return tuple(columns)


def _directed(graph: Graph, step: int) -> Columns:
    """Return a mixing matrix in which each rank sends half of its value to a random peer."""
    drawn = np.random.default_rng([graph.seed, step]).integers(1, graph.size, graph.size)
    return tuple({rank: 0.5, int((rank + hop) % graph.size): 0.5} for rank, hop in enumerate(drawn))


def _matched(graph: Graph, step: int) -> Columns:
    """Return the mixing matrix of random pairs of ranks. An odd rank out keeps its value."""
    order = np.random.default_rng([graph.seed, step]).permutation(graph.size).tolist()
    columns: list[dict[int, float]] = [{rank: 1.0} for rank in range(graph.size)]
    for first, second in zip(order[::2], order[1::2], strict=False):
        columns[first], columns[second] = {first: 0.5, second: 0.5}, {second: 0.5, first: 0.5}
    return tuple(columns)


@cache
def _neighbors(graph: Graph) -> tuple[frozenset[int], ...]:
    size = graph.size
    adjacency: list[set[int]] = [set() for _ in range(size)]
    pairs: list[tuple[int, int]] = list(graph.edges)
    if graph.kind == "ring":
        pairs = [(rank, (rank + 1) % size) for rank in range(size)]
    if graph.kind == "torus":
        rows = next(r for r in range(math.isqrt(size), 0, -1) if size % r == 0)
        cols = size // rows
        pairs = [(rank, rank - rank % cols + (rank + 1) % cols) for rank in range(size)]  # right
        pairs += [(rank, (rank + cols) % size) for rank in range(size)]  # down
    for a, b in pairs:
        if a != b:
            adjacency[a].add(b)
            adjacency[b].add(a)
    return tuple(frozenset(others) for others in adjacency)


class GraphOptions(Section, frozen=True):
    """Options of the gossip strategies.

    Attributes:
        graph: Communication topology.
        edges: Edges of a "custom" graph, as pairs of ranks.
        period: Number of steps between gossip rounds.
    """

    graph: Literal["ring", "torus", "exponential", "random", "complete", "custom"] = "exponential"
    edges: tuple[tuple[int, int], ...] = ()
    period: Positive = 1

    def build(self, ranks: int, seed: int, *, directed: bool = False) -> Graph:
        """Build the graph for `ranks` ranks."""
        return Graph(self.graph, ranks, seed, self.edges, directed=directed)

    def check(self, place: Place) -> None:
        """Validate the edges while the number of ranks is still unknown."""
        self.check_ranks(0)

    def check_ranks(self, ranks: int) -> None:
        """Check that the edges are valid and connect `ranks` ranks (0: unknown)."""
        check_graph(self.graph, self.edges, ranks or None)


def check_graph(kind: str, edges: Edges, size: int | None = None) -> None:
    """Check the edges of a custom graph.

    Args:
        edges: Pairs of ranks.
        size: Number of ranks; None: not known yet.

    Raises:
        ConfigError: Edges are given for a built-in graph, are invalid, or do not connect all ranks.
    """
    if kind != "custom":
        if edges:
            raise ConfigError(
                "edges can only be given for a custom graph",
                setting="sync.edges",
                remedy='set graph = "custom"',
            )
        return
    if not edges or any(len(edge) != 2 or min(edge) < 0 or edge[0] == edge[1] for edge in edges):
        raise ConfigError(
            "a custom graph needs edges, and each edge must connect two different ranks",
            setting="sync.edges",
            remedy="write [[0, 1], [1, 2]]",
        )
    ranks = max(map(max, edges)) + 1
    if size is not None and ranks > size:
        raise ConfigError(
            f"sync.edges refers to rank {ranks - 1}, but there are {size} ranks",
            setting="sync.edges",
            remedy=f"use ranks below {size}",
        )
    _check_connected(Graph("custom", size or ranks, edges=tuple((a, b) for a, b in edges)))


def _check_connected(graph: Graph) -> None:
    reached, border = {0}, [0]
    neighbors = _neighbors(graph)
    while border:
        fresh = neighbors[border.pop()] - reached
        reached |= fresh
        border += fresh
    if len(reached) < graph.size:
        alone = min(set(range(graph.size)) - reached)
        raise ConfigError(
            f"the graph is not connected: no path from rank 0 to rank {alone}, so their models "
            "would never agree",
            setting="sync.edges",
            remedy=f"add an edge to rank {alone}",
        )
