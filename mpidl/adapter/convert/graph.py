"""Assembly of converted operations into nested layers.

The branches between a fork and a join become one `Residual` or `Concat` layer. The fork is the
immediate dominator of the join: the last call that lies on every path from the input. Branches that
overlap or join at different calls become a `LayerGraph`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from mpidl.adapter.convert.context import Counterpart
from mpidl.adapter.convert.trace import TracedCall
from mpidl.nn.layer import Layer
from mpidl.nn.layers.activation import Activation
from mpidl.nn.layers.containers import Concat, Identity, Residual, as_layer
from mpidl.nn.layers.conv import Conv1D, Conv2D, Conv3D, ConvTranspose2D
from mpidl.nn.layers.dense import Dense
from mpidl.nn.layers.graph import LayerGraph, Node
from mpidl.nn.layers.norm import BatchNorm, GroupNorm

RECTIFIERS = Conv1D, Conv2D, Conv3D, ConvTranspose2D, BatchNorm, GroupNorm, Residual


class Nest:
    """Builds nested layers from a graph of traced calls that were each converted to layers.

    Args:
        made: Counterparts of all calls, in topological order.
        first: The input.
    """

    def __init__(self, made: Mapping[TracedCall, Counterpart], first: TracedCall) -> None:
        self._counterparts = made
        self._first = first
        # For each call, the calls on every path from the input to it, ending with itself.
        self._dominators: dict[TracedCall, list[TracedCall]] = {first: [first]}
        self._users: dict[TracedCall, list[TracedCall]] = {}
        for call in made:
            sources = self._sources(call)
            for source in sources:
                self._users.setdefault(source, []).append(call)
            common = self._dominators[sources[0]] if sources else []
            for source in sources[1:]:
                dominators = set(self._dominators[source])
                common = [each for each in common if each in dominators]
            if call is not first:
                self._dominators[call] = [*common, call]

    def _sources(self, call: TracedCall) -> list[TracedCall]:
        """Return the calls whose results a call takes, excluding constants."""
        counterpart = self._counterparts[call]
        if counterpart.join:
            return [branch.source for branch in counterpart.branches if branch.source is not None]
        return [source for source in call.inputs if source in self._dominators][:1]

    def between(self, start: TracedCall, end: TracedCall) -> list[Layer]:
        """Return the layers that compute the result of `end` from the result of `start`."""
        parts: list[list[Layer]] = []
        while end is not start:
            counterpart = self._counterparts[end]
            parts.append(counterpart.layers)
            if counterpart.join:
                fork = self._dominators[end][-2]
                parts.append([self._joined(fork, end)])
                end = fork
            else:
                end = self._sources(end)[0]
        return _fuse(layer for part in reversed(parts) for layer in part)

    def _inside(self, fork: TracedCall, ends: Iterable[TracedCall]) -> set[TracedCall]:
        """Return the calls after `fork`, up to and including `ends`."""
        inside: set[TracedCall] = set()
        waiting = list(ends)
        while waiting:
            call = waiting.pop()
            if call is not fork and call not in inside:
                inside.add(call)
                waiting.extend(self._sources(call))
        return inside

    def _is_closed(self, fork: TracedCall, end: TracedCall) -> bool:
        """Return whether the results between `fork` and `end` are used only in that subgraph."""
        inside = self._inside(fork, [end])
        return all(
            user in inside
            for call in inside
            if call is not end
            for user in self._users.get(call, [])
        )

    def _joined(self, fork: TracedCall, end: TracedCall) -> Layer:
        """Return one layer that runs all branches from `fork` and combines them as `end` does."""
        counterpart = self._counterparts[end]
        sources = [branch.source for branch in counterpart.branches]
        members = [self._inside(fork, [source]) for source in sources if source is not None]
        disjoint = len(members) == len(sources) and len(set().union(*members)) == sum(
            map(len, members)
        )
        same_size = counterpart.join == "concat" or {
            source.size for source in sources if source
        } == {end.size}
        if (
            not disjoint
            or not same_size
            or counterpart.join not in ("add", "concat")
            or len(sources) < 2
        ):
            return Connections(self, fork, end).layer
        branches = [
            [*self.between(fork, branch.source), *branch.layers]
            for branch in counterpart.branches
            if branch.source
        ]
        if counterpart.join == "concat":
            return Concat([as_layer(layers) if layers else Identity() for layers in branches])
        return _sum(branches)

    def is_shared(self, call: TracedCall) -> bool:
        """Return whether several calls use a result."""
        return len(self._users.get(call, [])) > 1

    def made(self, call: TracedCall) -> Counterpart:
        """Return the `Counterpart` (the equivalent mpidl layers) of a call."""
        return self._counterparts[call]

    def step_back(self, call: TracedCall) -> tuple[list[Layer], TracedCall | None]:
        """Return a call's layers and its input call, or None if the call has several inputs."""
        counterpart = self._counterparts[call]
        if not counterpart.join:
            return counterpart.layers, self._sources(call)[0]
        fork = self._dominators[call][-2]
        if self._is_closed(fork, call):
            return [self._joined(fork, call), *counterpart.layers], fork
        return counterpart.layers, None


class Connections:
    """Builds a `LayerGraph` from the calls between a fork and a join.

    Args:
        nest: Builds the parts of the graph that have one input and one output.
        fork: The call whose result is the input of the graph.
        end: The final join.

    Attributes:
        layer: The graph, up to and including the final join.
    """

    def __init__(self, nest: Nest, fork: TracedCall, end: TracedCall) -> None:
        self._nest = nest
        self._nodes: list[Node] = []
        self._numbers = {fork: 0}
        self._join(end, [])
        self.layer = LayerGraph(self._nodes)

    def _add(self, *parts: object) -> int:
        self._nodes.append(Node(*parts))  # type: ignore[arg-type]
        return len(self._nodes)

    def _join(self, call: TracedCall, layers: list[Layer]) -> int:
        """Add the node of a call with several inputs, and return its number."""
        counterpart = self._nest.made(call)
        inputs = []
        for source, before in counterpart.branches:
            number = 0 if source is None else self._number(source)
            inputs.append(self._add(_fuse(before), (number,)) if before else number)
        return self._add(_fuse(layers), tuple(inputs), counterpart.join if len(inputs) > 1 else "")

    def _number(self, call: TracedCall) -> int:
        """Return the number of the node that produces a call's result, adding it if needed."""
        cached = self._numbers.get(call)
        if cached is not None:
            return cached
        parts: list[list[Layer]] = []
        at: TracedCall | None = call
        while at is not None and (at is call or not self._has_node(at)):
            layers, before = self._nest.step_back(at)
            parts.insert(0, layers)
            if before is None:
                break
            at = before
        chain = [layer for part in parts for layer in part]
        assert at is not None
        if at is not call and self._has_node(at):
            number = self._number(at)
            number = self._add(_fuse(chain), (number,)) if chain else number
        else:
            number = self._join(at, chain)
        self._numbers[call] = number
        return number

    def _has_node(self, call: TracedCall) -> bool:
        return call in self._numbers or self._nest.is_shared(call)


def _sum(branches: list[list[Layer]]) -> Layer:
    body, other = sorted(branches, key=len, reverse=True)
    return Residual(as_layer(body) if body else Identity(), as_layer(other) if other else None)


def _fuse(layers: Iterable[Layer]) -> list[Layer]:
    """Merge each activation into the preceding layer if that layer can apply it."""
    fused: list[Layer] = []
    for layer in layers:
        if not (
            fused
            and isinstance(layer, Activation)
            and _absorb_activation(fused[-1], layer.function)
        ):
            fused.append(layer)
    return fused


def _absorb_activation(layer: Layer, activation: str) -> bool:
    if isinstance(layer, Dense) and layer.is_linear:
        layer.has_relu = activation == "relu"
        layer.activation = None if layer.has_relu else activation
        return True
    if isinstance(layer, RECTIFIERS) and activation == "relu" and not layer.has_relu:
        layer.has_relu = True
        return True
    return False
