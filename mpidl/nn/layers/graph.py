"""Layers whose results go several ways."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from mpidl.backend import Array, Ops, Workspace, accumulator
from mpidl.errors import ConfigError, ShapeError, nearest
from mpidl.nn.layer import Backward, Layer, Runtime, Shape
from mpidl.nn.layers.containers import Composite, Identity, as_layer
from mpidl.nn.parameters import FlatParameters

# Takes the gradient of the result, which it may overwrite; gives those of what was joined.
Split = Callable[[Array], "list[Array]"]


class Space(NamedTuple):
    """What a join computes with.

    Attributes:
        memory: What the layer keeps in the current pass.
        number: Tells the joins of a layer apart.
    """

    ops: Ops
    memory: Workspace
    number: int

    def get(self, name: str, shape: Shape, dtype: object) -> Array:
        """Memory until the backward pass is over."""
        return self.memory.get(f"{name}{self.number}", shape, dtype)  # type: ignore[arg-type]

    def passing(self, name: str, shape: Shape, dtype: object) -> Array:
        """Memory for a gradient."""
        return self.memory.passing(f"{name}{self.number}", shape, dtype)  # type: ignore[arg-type]


class Join(NamedTuple):
    """A way to make one array of several.

    Attributes:
        shape: Shape of a sample of the result, from those of what is joined; raises ValueError.
        forward: Gives the result and what splits its gradient.
    """

    shape: Callable[[Sequence[Shape]], Shape]
    forward: Callable[[Space, Sequence[Array]], tuple[Array, Split]]


def _broadcast(shapes: Sequence[Shape]) -> Shape:
    return tuple(map(int, np.broadcast_shapes(*shapes)))


def _sum_to(space: Space, gradient: Array, shape: Shape, index: int) -> Array:
    """The gradient of part `index`, an array of `shape` that was repeated along some axes."""
    if gradient.shape == shape:
        return gradient
    n, *inner = gradient.shape
    if shape[0] != n:  # one for all samples
        whole = space.passing(f"one{index}.", (1, *inner), gradient.dtype)
        sums = space.passing(f"sums{index}.", (math.prod(inner),), accumulator(gradient.dtype))
        space.ops.column_sums(gradient.reshape(n, sums.size), sums)
        whole[...] = sums.reshape(whole.shape)
        gradient = whole
    if set(shape[1:-1]) == {1} and shape[-1] == inner[-1] and gradient.shape != shape:
        mean = space.passing(f"mean{index}.", (len(gradient), inner[-1]), gradient.dtype)
        positions = math.prod(inner[:-1])
        space.ops.pixel_mean(gradient.reshape(len(gradient), positions, inner[-1]), mean)
        mean *= positions
        return mean.reshape(shape)
    axes = tuple(axis for axis, size in enumerate(shape) if size == 1 and gradient.shape[axis] != 1)
    found: Array = gradient.sum(axis=axes).reshape(shape) if axes else gradient
    return found


def _add(space: Space, parts: Sequence[Array]) -> tuple[Array, Split]:
    shape = _broadcast([part.shape for part in parts])
    y = space.get("y", shape, parts[0].dtype)
    space.ops.xp.add(parts[0], parts[1], out=y)
    for part in parts[2:]:
        space.ops.xp.add(y, part, out=y)

    def split(dy: Array) -> list[Array]:
        dy = dy.reshape(shape)
        found = []
        for index, part in enumerate(parts):
            own = dy
            if part.shape == shape and index:  # what gets a gradient may overwrite it
                own = space.passing(f"dy{index}.", shape, dy.dtype)
                own[...] = dy
            found.append(own)
        pairs = enumerate(zip(found, parts, strict=True))
        return [_sum_to(space, own, part.shape, index) for index, (own, part) in pairs]

    return y, split


def _multiply(space: Space, parts: Sequence[Array]) -> tuple[Array, Split]:
    one, other = parts
    shape, xp = _broadcast([one.shape, other.shape]), space.ops.xp
    y = space.get("y", shape, one.dtype)
    xp.multiply(one, other, out=y)

    def split(dy: Array) -> list[Array]:
        dy = dy.reshape(shape)
        found = []
        for index, (part, factor) in enumerate(((one, other), (other, one))):
            own = space.passing(f"dy{index}.", shape, dy.dtype)
            xp.multiply(dy, factor, out=own)
            found.append(_sum_to(space, own, part.shape, index))
        return found

    return y, split


def _joined(shapes: Sequence[Shape]) -> Shape:
    if any(other[:-1] != shapes[0][:-1] for other in shapes):
        raise ValueError("all sizes but the last have to be equal")
    return (*shapes[0][:-1], sum(other[-1] for other in shapes))


def _concat(space: Space, parts: Sequence[Array]) -> tuple[Array, Split]:
    edges = np.cumsum([0, *(part.shape[-1] for part in parts)]).tolist()
    places = [slice(low, high) for low, high in pairwise(edges)]
    count = next((len(part) for part in parts if len(part) != 1), 1)  # constants have 1
    y = space.get("y", (count, *parts[0].shape[1:-1], edges[-1]), parts[0].dtype)
    for part, place in zip(parts, places, strict=True):
        y[..., place] = part

    def split(dy: Array) -> list[Array]:
        dy, found = dy.reshape(y.shape), []
        for index, (part, place) in enumerate(zip(parts, places, strict=True)):
            own = space.passing(f"dy{index}.", (count, *part.shape[1:]), dy.dtype)
            own[...] = dy[..., place]
            found.append(_sum_to(space, own, part.shape, index))
        return found

    return y, split


def _product_shape(shapes: Sequence[Shape]) -> Shape:
    one, other = shapes
    if len(one) < 2 or one[:-2] != other[:-2] or one[-1] != other[-2]:
        raise ValueError("the matrices do not fit each other")
    return (*one[:-1], other[-1])


def _matmul(space: Space, parts: Sequence[Array]) -> tuple[Array, Split]:
    one, other = parts
    a, b = one.reshape(-1, *one.shape[-2:]), other.reshape(-1, *other.shape[-2:])
    y = space.get("y", (*one.shape[:-1], other.shape[-1]), one.dtype)
    stack = (len(a), *y.shape[-2:])
    space.ops.matmul_each(a, b, y.reshape(stack))

    def split(dy: Array) -> list[Array]:
        dy = dy.reshape(stack)
        da = space.passing("da", one.shape, dy.dtype)
        db = space.passing("db", other.shape, dy.dtype)
        space.ops.matmul_each(dy, b.transpose(0, 2, 1), da.reshape(a.shape))
        space.ops.matmul_each(a.transpose(0, 2, 1), dy, db.reshape(b.shape))
        return [da, db]

    return y, split


def _attended(shapes: Sequence[Shape]) -> Shape:
    q, k, v = shapes
    if len(q) != 3 or k != v or q[1:] != k[1:]:
        raise ValueError("queries, keys and values have to be (tokens, heads, size)")
    return q


def _attention(causal: bool) -> Callable[[Space, Sequence[Array]], tuple[Array, Split]]:
    def forward(space: Space, parts: Sequence[Array]) -> tuple[Array, Split]:
        q, k, v = parts
        out = space.get("out", q.shape, q.dtype)
        n, tokens, heads, size = q.shape
        lse = space.get("lse", (n, heads, tokens), accumulator(q.dtype))
        scale = size**-0.5
        space.ops.attention_forward(q, k, v, out, lse, scale=scale, causal=causal)

        def split(dy: Array) -> list[Array]:
            found = [
                space.passing(f"dy{index}.", part.shape, part.dtype)
                for index, part in enumerate(parts)
            ]
            space.ops.attention_backward(
                *(dy.reshape(q.shape), q, k, v, out, lse, *found), scale=scale, causal=causal
            )
            return found

        return out, split

    return forward


JOINS: dict[str, Join] = {
    "add": Join(_broadcast, _add),
    "attention": Join(_attended, _attention(causal=False)),
    "causal_attention": Join(_attended, _attention(causal=True)),
    "concat": Join(_joined, _concat),
    "matmul": Join(_product_shape, _matmul),
    "multiply": Join(_broadcast, _multiply),
}


class Node(NamedTuple):
    """Layers in a `LayerGraph`.

    Attributes:
        layers: One after another; none: the result is what was joined.
        inputs: Whose results they get: 0 is the input of the graph, i the i-th node.
        join: How several inputs become one; see `LayerGraph`.
    """

    layers: Sequence[Layer] = ()
    inputs: tuple[int, ...] = (0,)
    join: str = ""


class LayerGraph(Composite):
    """Layers whose results go to several others, as in densely connected networks.

    A node joins its inputs by "add", "multiply" (both repeat axes of size 1), "concat" (along the
    last axis), "matmul" (of the last two axes), or "attention" and "causal_attention" (queries,
    keys and values (tokens, heads, size)). `Residual` and `Concat` are faster where they suffice.

    Args:
        nodes: Each behind those whose results it gets. The last gives the output.

    Raises:
        ConfigError: A node has inputs that cannot be.
    """

    kind = "layer_graph"

    def __init__(self, nodes: Sequence[Node]) -> None:
        super().__init__([as_layer(node.layers) if node.layers else Identity() for node in nodes])
        self.nodes = list(nodes)
        self._needed: list[bool] = []
        for index, node in enumerate(nodes):
            if node.join and node.join not in JOINS:
                raise ConfigError(f"unknown join {node.join!r}", remedy=nearest(node.join, JOINS))
            if (len(node.inputs) > 1) != bool(node.join) or max(node.inputs, default=-1) > index:
                raise ConfigError(
                    f"node {index + 1} of a LayerGraph has the inputs {node.inputs}",
                    remedy="name nodes before it, and how several are joined (join)",
                )

    def _shapes(self, shape: Shape) -> tuple[list[Shape], list[Shape]]:
        """What each node passes through its layers, and all results from the input on."""
        joined, results = [], [shape]
        for (name, part), node in zip(self.parts, self.nodes, strict=True):
            own = [results[index] for index in node.inputs]
            try:
                joined.append(JOINS[node.join].shape(own) if node.join else own[0])
            except ValueError as error:
                raise ShapeError(
                    f"samples of the shapes {own} cannot be joined by {node.join!r}: {error}",
                    where=f"layer {self.name}.{name}",
                    remedy="change the layers before it",
                ) from error
            results.append(self._part_shape(name, part, joined[-1]))
        return joined, results

    def input_shapes(self, shape: Shape) -> list[Shape]:
        return self._shapes(shape)[0]

    def output_shape(self, shape: Shape) -> Shape:
        return self._shapes(shape)[1][-1]

    def activation_elements(self, shape: Shape) -> int:
        pairs = zip(self.nodes, self.input_shapes(shape), self.parts, strict=True)
        return sum(
            part.activation_elements(own) + (math.prod(own) if node.join else 0)
            for node, own, (_, part) in pairs
        )

    def bind(self, ops: Ops, parameters: FlatParameters, runtime: Runtime) -> None:
        super(Composite, self).bind(ops, parameters, runtime)
        self._needed = [self.needs_input_gradient]
        for (name, part), node in zip(self.parts, self.nodes, strict=True):
            part.name = f"{self.name}.{name}"
            part.needs_input_gradient = any(self._needed[index] for index in node.inputs)
            part.bind(ops, parameters, runtime)
            has_own = any(key.startswith(f"{part.name}.") for key in parameters.slots)
            self._needed.append(part.needs_input_gradient or has_own)

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        results = [x]
        steps: list[tuple[Backward, Split | None]] = []
        for number, ((_, part), node) in enumerate(zip(self.parts, self.nodes, strict=True)):
            joined, split = results[node.inputs[0]], None
            if node.join:
                space = Space(self.ops, self.workspace, number)
                own = [results[index] for index in node.inputs]
                joined, split = JOINS[node.join].forward(space, own)
            y, step = part.forward(joined, train=train)
            results.append(y)
            steps.append((step, split))

        def backward(dy: Array) -> Array | None:
            gradients: list[Array | None] = [*[None] * len(steps), dy]
            for number in range(len(steps) - 1, -1, -1):
                given, (step, split) = gradients[number + 1], steps[number]
                found = None if given is None else step(given)
                if found is not None:
                    shares = split(found) if split else [found]
                    self._pass_on(gradients, self.nodes[number].inputs, shares, results)
            return gradients[0]

        return results[-1], backward

    def _pass_on(
        self,
        gradients: list[Array | None],
        inputs: Sequence[int],
        shares: Sequence[Array],
        results: Sequence[Array],
    ) -> None:
        """Add the gradients of what a node has got to those of the nodes that gave it."""
        for index, share in zip(inputs, shares, strict=True):
            if not self._needed[index]:
                continue
            share = share.reshape(results[index].shape)
            total = gradients[index]
            if total is None:
                gradients[index] = share
            else:
                self.ops.add(total, share, total, relu=False)
