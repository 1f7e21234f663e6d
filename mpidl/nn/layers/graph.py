"""A directed acyclic graph of layers, and the join operations that combine several inputs."""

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

# Backward of a join: takes the output gradient, which it may overwrite; returns input gradients.
Split = Callable[[Array], "list[Array]"]


class Space(NamedTuple):
    """The backend and scratch memory of a graph operation that combines several inputs (a join).

    Attributes:
        memory: Workspace of the graph layer in the current pass.
        number: Index of the node, which keeps the array names of different joins distinct.
    """

    ops: Ops
    memory: Workspace
    number: int

    def get(self, name: str, shape: Shape, dtype: object) -> Array:
        """Return an array that stays valid until the backward pass has finished."""
        return self.memory.get(f"{name}{self.number}", shape, dtype)  # type: ignore[arg-type]

    def passing(self, name: str, shape: Shape, dtype: object) -> Array:
        """Return a short-lived array for a gradient."""
        return self.memory.passing(f"{name}{self.number}", shape, dtype)  # type: ignore[arg-type]


class Join(NamedTuple):
    """An operation that combines several arrays into one.

    Attributes:
        shape: Maps the input sample shapes to the output sample shape, or raises ValueError.
        forward: Returns the result and its backward function.
    """

    shape: Callable[[Sequence[Shape]], Shape]
    forward: Callable[[Space, Sequence[Array]], tuple[Array, Split]]


def _broadcast(shapes: Sequence[Shape]) -> Shape:
    return tuple(map(int, np.broadcast_shapes(*shapes)))


def _align(parts: Sequence[Array]) -> list[Array]:
    """Give all parts the same number of axes, so that broadcasting keeps the batch axis first."""
    rank = max(part.ndim for part in parts)
    return [part.reshape(len(part), *[1] * (rank - part.ndim), *part.shape[1:]) for part in parts]


def _sum_to(space: Space, gradient: Array, shape: Shape, index: int) -> Array:
    """Sum `gradient` down to `shape`, the shape that input `index` had before broadcasting."""
    if gradient.shape == shape:
        return gradient
    n, *inner = gradient.shape
    if shape[0] != n:  # broadcast over the batch
        whole = space.passing(f"one{index}.", (1, *inner), gradient.dtype)
        sums = space.passing(f"sums{index}.", (math.prod(inner),), accumulator(gradient.dtype))
        space.ops.column_sums(gradient.reshape(n, sums.size), sums)
        space.ops.assign(whole, sums.reshape(whole.shape))
        gradient = whole
    if set(shape[1:-1]) == {1} and shape[-1] == inner[-1] and gradient.shape != shape:
        mean = space.passing(f"mean{index}.", (len(gradient), inner[-1]), gradient.dtype)
        positions = math.prod(inner[:-1])
        space.ops.pixel_mean(gradient.reshape(len(gradient), positions, inner[-1]), mean)
        mean *= positions
        return mean.reshape(shape)
    axes = tuple(axis for axis, size in enumerate(shape) if size == 1 and gradient.shape[axis] != 1)
    summed: Array = gradient.sum(axis=axes).reshape(shape) if axes else gradient
    return summed


def _add(space: Space, parts: Sequence[Array]) -> tuple[Array, Split]:
    parts = _align(parts)
    shape = _broadcast([part.shape for part in parts])
    y = space.get("y", shape, parts[0].dtype)
    space.ops.add(parts[0], parts[1], y, relu=False)
    for part in parts[2:]:
        space.ops.add(y, part, y, relu=False)

    def split(dy: Array) -> list[Array]:
        dy = dy.reshape(shape)
        gradients = []
        for index, part in enumerate(parts):
            dpart = dy
            if part.shape == shape and index:  # copy, since each consumer may overwrite it
                dpart = space.passing(f"dy{index}.", shape, dy.dtype)
                space.ops.assign(dpart, dy)
            gradients.append(dpart)
        pairs = enumerate(zip(gradients, parts, strict=True))
        return [_sum_to(space, dpart, part.shape, index) for index, (dpart, part) in pairs]

    return y, split


def _multiply(space: Space, parts: Sequence[Array]) -> tuple[Array, Split]:
    left, right = _align(parts)
    shape, xp = _broadcast([left.shape, right.shape]), space.ops.xp
    y = space.get("y", shape, left.dtype)
    xp.multiply(left, right, out=y)

    def split(dy: Array) -> list[Array]:
        dy = dy.reshape(shape)
        gradients = []
        for index, (part, factor) in enumerate(((left, right), (right, left))):
            dpart = space.passing(f"dy{index}.", shape, dy.dtype)
            xp.multiply(dy, factor, out=dpart)
            gradients.append(_sum_to(space, dpart, part.shape, index))
        return gradients

    return y, split


def _joined(shapes: Sequence[Shape]) -> Shape:
    if any(other[:-1] != shapes[0][:-1] for other in shapes):
        raise ValueError("all sizes but the last must be equal")
    return (*shapes[0][:-1], sum(other[-1] for other in shapes))


def _concat(space: Space, parts: Sequence[Array]) -> tuple[Array, Split]:
    edges = np.cumsum([0, *(part.shape[-1] for part in parts)]).tolist()
    places = [slice(low, high) for low, high in pairwise(edges)]
    count = next((len(part) for part in parts if len(part) != 1), 1)  # constants have 1
    y = space.get("y", (count, *parts[0].shape[1:-1], edges[-1]), parts[0].dtype)
    for part, place in zip(parts, places, strict=True):
        y[..., place] = part

    def split(dy: Array) -> list[Array]:
        dy, gradients = dy.reshape(y.shape), []
        for index, (part, place) in enumerate(zip(parts, places, strict=True)):
            dpart = space.passing(f"dy{index}.", (count, *part.shape[1:]), dy.dtype)
            dpart[...] = dy[..., place]
            gradients.append(_sum_to(space, dpart, part.shape, index))
        return gradients

    return y, split


def _product_shape(shapes: Sequence[Shape]) -> Shape:
    left, right = shapes
    if len(left) < 2 or left[:-2] != right[:-2] or left[-1] != right[-2]:
        raise ValueError("the inner and batch dimensions of the matrices must match")
    return (*left[:-1], right[-1])


def _matmul(space: Space, parts: Sequence[Array]) -> tuple[Array, Split]:
    left, right = parts
    a, b = left.reshape(-1, *left.shape[-2:]), right.reshape(-1, *right.shape[-2:])
    y = space.get("y", (*left.shape[:-1], right.shape[-1]), left.dtype)
    stack = (len(a), *y.shape[-2:])
    space.ops.matmul_each(a, b, y.reshape(stack))

    def split(dy: Array) -> list[Array]:
        dy = dy.reshape(stack)
        da = space.passing("da", left.shape, dy.dtype)
        db = space.passing("db", right.shape, dy.dtype)
        space.ops.matmul_each(dy, b.transpose(0, 2, 1), da.reshape(a.shape))
        space.ops.matmul_each(a.transpose(0, 2, 1), dy, db.reshape(b.shape))
        return [da, db]

    return y, split


def _attended(shapes: Sequence[Shape]) -> Shape:
    q, k, v = shapes
    if len(q) != 3 or k != v or q[1:] != k[1:]:
        raise ValueError("queries, keys and values must have the shape (tokens, heads, size)")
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
            gradients = [
                space.passing(f"dy{index}.", part.shape, part.dtype)
                for index, part in enumerate(parts)
            ]
            space.ops.attention_backward(
                *(dy.reshape(q.shape), q, k, v, out, lse, *gradients), scale=scale, causal=causal
            )
            return gradients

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
RECORDABLE = "", "add", "attention", "causal_attention"  # joins that only call the backend


class Node(NamedTuple):
    """One node of a `LayerGraph`.

    Attributes:
        layers: Layers that are applied in sequence to the joined inputs. May be empty.
        inputs: Sources of the inputs: 0 is the input of the graph, and i is the i-th node.
        join: The operation that combines several inputs; see `LayerGraph`.
    """

    layers: Sequence[Layer] = ()
    inputs: tuple[int, ...] = (0,)
    join: str = ""


class LayerGraph(Composite):
    """A directed acyclic graph of layers, for architectures such as DenseNet.

    A node joins its inputs by "add" or "multiply" (with broadcasting), "concat" (along the last
    axis), "matmul" (over the last two axes), or "attention" and "causal_attention" (queries, keys
    and values of shape (tokens, heads, size)). `Residual` and `Concat` are faster if they suffice.

    Args:
        nodes: The nodes in topological order. The last node produces the output.

    Raises:
        ConfigError: A node has invalid inputs or an unknown join.
    """

    kind = "layer_graph"
    recordable = True

    def __init__(self, nodes: Sequence[Node]) -> None:
        super().__init__([as_layer(node.layers) if node.layers else Identity() for node in nodes])
        self.nodes = list(nodes)
        self._needed: list[bool] = []
        self.recordable = type(self).recordable and all(node.join in RECORDABLE for node in nodes)
        for index, node in enumerate(nodes):
            if node.join and node.join not in JOINS:
                raise ConfigError(f"unknown join {node.join!r}", remedy=nearest(node.join, JOINS))
            if (len(node.inputs) > 1) != bool(node.join) or max(node.inputs, default=-1) > index:
                raise ConfigError(
                    f"node {index + 1} of a LayerGraph has invalid inputs {node.inputs}",
                    remedy="refer only to earlier nodes, and set join if and only if there are "
                    "several "
                    "inputs",
                )

    def _renamed_arguments(self) -> dict[str, object]:
        pairs = zip(self.children(), self.nodes, strict=True)
        return {"nodes": [Node._make((part, *node[1:])) for (_, part), node in pairs]}

    def _shapes(self, shape: Shape) -> tuple[list[Shape], list[Shape]]:
        """Return the sample shapes within the graph, as two lists.

        The first has the input shape of each node, after its inputs are joined. The second has the
        input shape of the graph, followed by the output shape of each node.
        """
        joined, results = [], [shape]
        for (name, part), node in zip(self.parts, self.nodes, strict=True):
            shapes = [results[index] for index in node.inputs]
            if node.join == "add" and len(set(shapes)) > 1:
                self.recordable = False  # `_sum_to` would compute outside the backend
            try:
                joined.append(JOINS[node.join].shape(shapes) if node.join else shapes[0])
            except ValueError as error:
                raise ShapeError(
                    f"samples of the shapes {shapes} cannot be joined by {node.join!r}: {error}",
                    where=f"layer {self.name}.{name}",
                    remedy="change the layers that produce these inputs",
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
            part.activation_elements(joined) + (math.prod(joined) if node.join else 0)
            for node, joined, (_, part) in pairs
        )

    def bind(self, ops: Ops, parameters: FlatParameters, runtime: Runtime) -> None:
        super(Composite, self).bind(ops, parameters, runtime)
        self._needed = [self.needs_input_gradient]
        for (name, part), node in zip(self.parts, self.nodes, strict=True):
            part.name = f"{self.name}.{name}"
            part.needs_input_gradient = any(self._needed[index] for index in node.inputs)
            part.bind(ops, parameters, runtime)
            has_parameters = any(key.startswith(f"{part.name}.") for key in parameters.slots)
            self._needed.append(part.needs_input_gradient or has_parameters)

    def _require_input_gradient(self) -> None:
        super()._require_input_gradient()
        self._needed = [True] * len(self._needed)

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        results = [x]
        steps: list[tuple[Backward, Split | None]] = []
        for number, ((_, part), node) in enumerate(zip(self.parts, self.nodes, strict=True)):
            joined, split = results[node.inputs[0]], None
            if node.join:
                space = Space(self.ops, self.workspace, number)
                inputs = [results[index] for index in node.inputs]
                joined, split = JOINS[node.join].forward(space, inputs)
            y, step = part._run_guarded(joined, train=train)
            results.append(y)
            steps.append((step, split))

        def backward(dy: Array) -> Array | None:
            gradients: list[Array | None] = [*[None] * len(steps), dy]
            for number in range(len(steps) - 1, -1, -1):
                dy_node, (step, split) = gradients[number + 1], steps[number]
                djoined = None if dy_node is None else step(dy_node)
                if djoined is not None:
                    dinputs = split(djoined) if split else [djoined]
                    self._accumulate(gradients, self.nodes[number].inputs, dinputs, results)
            return gradients[0]

        return results[-1], backward

    def _accumulate(
        self,
        gradients: list[Array | None],
        inputs: Sequence[int],
        dinputs: Sequence[Array],
        results: Sequence[Array],
    ) -> None:
        """Add the input gradients of a node to the output gradients of the nodes that feed it."""
        for index, gradient in zip(inputs, dinputs, strict=True):
            if not self._needed[index]:
                continue
            gradient = gradient.reshape(results[index].shape)
            total = gradients[index]
            if total is None:
                gradients[index] = gradient
            else:
                self.ops.add(total, gradient, total, relu=False)
