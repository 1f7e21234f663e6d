"""From the operations of a module to nested layers.

Where branches part and join again, what lies between becomes one layer with these branches. The
place where they part is the last call that every way from the input to the join passes. Where a
result goes to several branches that join in different places, they become a `LayerGraph`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from mpidl.nn.layer import Layer
from mpidl.nn.layers.activation import Activation
from mpidl.nn.layers.containers import Concat, Identity, Residual, as_layer
from mpidl.nn.layers.conv import Conv1D, Conv2D, Conv3D, ConvTranspose2D
from mpidl.nn.layers.dense import Dense
from mpidl.nn.layers.graph import LayerGraph, Node
from mpidl.nn.layers.norm import BatchNorm, GroupNorm
from mpidl.nn.torch.convert.context import Counterpart
from mpidl.nn.torch.convert.trace import TracedCall

RECTIFIERS = Conv1D, Conv2D, Conv3D, ConvTranspose2D, BatchNorm, GroupNorm, Residual


class Nest:
    """Puts layers together.

    Args:
        made: Counterparts of all calls, in the order in which they were recorded.
        first: The input.
    """

    def __init__(self, made: Mapping[TracedCall, Counterpart], first: TracedCall) -> None:
        self._made = made
        self._first = first
        self._before: dict[TracedCall, list[TracedCall]] = {
            first: [first]
        }  # what every way to it passes
        self._users: dict[TracedCall, list[TracedCall]] = {}
        for call in made:
            sources = self._sources(call)
            for one in sources:
                self._users.setdefault(one, []).append(call)
            common = self._before[sources[0]] if sources else []
            for one in sources[1:]:
                way = set(self._before[one])
                common = [each for each in common if each in way]
            if call is not first:
                self._before[call] = [*common, call]

    def _sources(self, call: TracedCall) -> list[TracedCall]:
        """The calls whose results it takes, but for constants."""
        made = self._made[call]
        if made.join:
            return [one.source for one in made.branches if one.source is not None]
        return [one for one in call.inputs if one in self._before][:1]

    def between(self, start: TracedCall, end: TracedCall) -> list[Layer]:
        """Layers that make the result of `end` of that of `start`."""
        parts: list[list[Layer]] = []
        while end is not start:
            made = self._made[end]
            parts.append(made.layers)
            if made.join:
                fork = self._before[end][-2]
                parts.append([self._joined(fork, end)])
                end = fork
            else:
                end = self._sources(end)[0]
        return _fuse(layer for part in reversed(parts) for layer in part)

    def _inside(self, fork: TracedCall, ends: Iterable[TracedCall]) -> set[TracedCall]:
        """Calls between two places, the ends included."""
        found: set[TracedCall] = set()
        waiting = list(ends)
        while waiting:
            call = waiting.pop()
            if call is not fork and call not in found:
                found.add(call)
                waiting.extend(self._sources(call))
        return found

    def _is_closed(self, fork: TracedCall, end: TracedCall) -> bool:
        """Whether nobody else uses what lies between the two."""
        inside = self._inside(fork, [end])
        return all(
            user in inside for one in inside if one is not end for user in self._users.get(one, [])
        )

    def _joined(self, fork: TracedCall, end: TracedCall) -> Layer:
        """One layer for the branches between two calls, without what follows their join."""
        made = self._made[end]
        sources = [one.source for one in made.branches]
        own = [self._inside(fork, [one]) for one in sources if one is not None]
        apart = len(own) == len(sources) and len(set().union(*own)) == sum(map(len, own))
        alike = made.join == "concat" or {one.size for one in sources if one} == {end.size}
        if not apart or not alike or made.join not in ("add", "concat") or len(sources) < 2:
            return Connections(self, fork, end).layer
        branches = [
            [*self.between(fork, one.source), *one.layers] for one in made.branches if one.source
        ]
        if made.join == "concat":
            return Concat([as_layer(one) if one else Identity() for one in branches])
        return _sum(branches)

    def is_shared(self, call: TracedCall) -> bool:
        """Whether several calls use a result."""
        return len(self._users.get(call, [])) > 1

    def made(self, call: TracedCall) -> Counterpart:
        """The counterpart of a call."""
        return self._made[call]

    def step_back(self, call: TracedCall) -> tuple[list[Layer], TracedCall | None]:
        """What a call does to the result of one other, and which; None: there are several."""
        made = self._made[call]
        if not made.join:
            return made.layers, self._sources(call)[0]
        fork = self._before[call][-2]
        if self._is_closed(fork, call):
            return [self._joined(fork, call), *made.layers], fork
        return made.layers, None


class Connections:
    """Makes a `LayerGraph` of what lies between two calls.

    Args:
        nest: Puts together what has one input and one output inside.
        fork: The first call, whose result all get.
        end: The last, which joins several results.

    Attributes:
        layer: The graph, without what follows the last join.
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
        """Add the node of a call with several inputs; returns its number."""
        made = self._nest.made(call)
        inputs = []
        for source, before in made.branches:
            number = 0 if source is None else self._number(source)
            inputs.append(self._add(_fuse(before), (number,)) if before else number)
        return self._add(_fuse(layers), tuple(inputs), made.join if len(inputs) > 1 else "")

    def _number(self, call: TracedCall) -> int:
        """The number of the node that gives the result of a call."""
        found = self._numbers.get(call)
        if found is not None:
            return found
        parts: list[list[Layer]] = []
        at: TracedCall | None = call
        while at is not None and (at is call or not self._is_known(at)):
            layers, before = self._nest.step_back(at)
            parts.insert(0, layers)
            if before is None:
                break
            at = before
        chain = [layer for part in parts for layer in part]
        assert at is not None
        if at is not call and self._is_known(at):
            number = self._number(at)
            number = self._add(_fuse(chain), (number,)) if chain else number
        else:
            number = self._join(at, chain)
        self._numbers[call] = number
        return number

    def _is_known(self, call: TracedCall) -> bool:
        return call in self._numbers or self._nest.is_shared(call)


def _sum(branches: list[list[Layer]]) -> Layer:
    body, other = sorted(branches, key=len, reverse=True)
    return Residual(as_layer(body) if body else Identity(), as_layer(other) if other else None)


def _fuse(layers: Iterable[Layer]) -> list[Layer]:
    """Let layers apply the activation behind them themselves."""
    found: list[Layer] = []
    for layer in layers:
        if not (found and isinstance(layer, Activation) and _takes(found[-1], layer.function)):
            found.append(layer)
    return found


def _takes(layer: Layer, activation: str) -> bool:
    if isinstance(layer, Dense) and layer.is_linear:
        layer.has_relu = activation == "relu"
        layer.activation = None if layer.has_relu else activation
        return True
    if isinstance(layer, RECTIFIERS) and activation == "relu" and not layer.has_relu:
        layer.has_relu = True
        return True
    return False
