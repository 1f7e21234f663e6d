"""Container layers, which run other layers in sequence, in parallel or with recomputation."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import accumulate, chain, pairwise
from math import prod
from typing import TypeGuard

import numpy as np

from mpidl.backend import Array, Ops
from mpidl.backend.contract.basic import Nonlinearity
from mpidl.errors import ConfigError, ShapeError
from mpidl.nn.fields import FieldBatch as FieldBatch
from mpidl.nn.layer import (
    Backward,
    Layer,
    Shape,
    ShapePreserving,
    is_builtin,
    number_layers,
    offer_addend,
    run_layers,
)
from mpidl.nn.layers.activation import Activation, run_ramp
from mpidl.nn.layers.conv import Conv1D, Conv2D, Conv3D, MaxPool2D
from mpidl.nn.layers.dense import Dense
from mpidl.nn.layers.norm import BatchNorm
from mpidl.nn.parameters import FlatParameters
from mpidl.nn.runtime import Runtime
from mpidl.nn.specs import ParameterSpec


def fuse(layers: Sequence[Layer]) -> None:
    """Fuse adjacent layers of a sequence. Called once for every sequence of layers.

    A max-pool that directly follows a convolution with ReLU applies the ReLU backward while it
    scatters its gradient, which saves one pass over the large array. A dense layer fuses the
    backward of a preceding activation into its matmul, if the backend supports that.
    """
    for layer in layers:  # reset fusions left over from an earlier model
        if isinstance(layer, Conv2D):
            layer.relu_gradient_is_fused = False
        elif isinstance(layer, MaxPool2D):
            layer.applies_relu_gradient = False
        elif isinstance(layer, Activation):
            layer.feeds_dense = False
        elif isinstance(layer, Dense):
            layer.feeds_dense = layer.rectifies = False
    pairs = [pair for pair in pairwise(layers) if pair[0].fusable and pair[1].fusable]
    for before, layer in pairs:
        if isinstance(before, Conv2D) and isinstance(layer, MaxPool2D):
            fused = before.has_relu and layer.is_tiled
            before.relu_gradient_is_fused = layer.applies_relu_gradient = fused
        if isinstance(before, Dense | Activation):
            before.feeds_dense = isinstance(layer, Dense)
    for before, layer in pairs:
        if isinstance(before, Dense) and isinstance(layer, Activation) and layer.feeds_dense:
            before.rectifies = layer.function == "relu" and before.is_linear


def _can_fold(layer: Layer, norm: BatchNorm) -> TypeGuard[Conv1D | Conv2D | Conv3D]:
    is_linear = isinstance(layer, Conv1D | Conv2D | Conv3D) and not layer.has_relu
    return is_linear and layer.ops is norm.ops  # a quantized layer has its own backend


def infer_layers(layers: Sequence[Layer], x: Array) -> Array:
    """Run built-in layers for inference, with batch norms folded into preceding convolutions.

    Each backward closure is dropped at once, so that later layers reuse the memory that it holds.
    """
    pending = list(reversed(layers))
    while pending:
        layer = pending.pop()
        following = pending[-1] if pending else None
        if type(following) is BatchNorm and _can_fold(layer, following):
            pending.pop()
            activates = pending and pending[-1].fusable_function and not following.has_relu
            x = following.infer_after(
                layer, x, pending.pop().fusable_function if activates else None
            )
        elif following is not None and following.fusable_function is not None:
            x = run_layers([layer, pending.pop()], x, train=False)[0]
        else:
            x = layer.forward(x, train=False)[0]
    return x


class Composite(Layer, base=True):
    """Base of layers that contain layers.

    Args:
        parts: The inner layers.
        names: Names of the sublayers. Defaults to kind and number.

    Attributes:
        is_parallel: If True, every sublayer receives the input of this layer, and their outputs are
            combined. If False, each sublayer receives the output of the previous sublayer.
    """

    capturable = True
    defers_gradients = True  # each sublayer has its own flag
    is_parallel = True

    def __init__(self, parts: Sequence[Layer], names: Sequence[str] | None = None) -> None:
        super().__init__()
        self.parts = list(zip(names or number_layers(parts), parts, strict=True))

    def children(self) -> list[tuple[str, Layer]]:
        return self.parts

    def input_shapes(self, shape: Shape) -> list[Shape]:
        """Return the input shape of each sublayer."""
        return [shape] * len(self.parts)

    def _part_shape(self, name: str, part: Layer, shape: Shape) -> Shape:
        """Name a sublayer, so that its errors can show the name, and return its output shape."""
        part.name = f"{self.name}.{name}"
        return part.output_shape(shape)

    def declare(self, shape: Shape) -> list[ParameterSpec]:
        return [
            spec.inside(name)
            for (name, part), before in zip(self.parts, self.input_shapes(shape), strict=True)
            for spec in part.declare(before)
        ]

    def flops(self, shape: Shape) -> float:
        shapes = self.input_shapes(shape)
        return sum(part.flops(before) for (_, part), before in zip(self.parts, shapes, strict=True))

    def activation_elements(self, shape: Shape) -> int:
        output = super().activation_elements(shape) if self.is_parallel else 0
        shapes = self.input_shapes(shape)
        return output + sum(
            part.activation_elements(before)
            for (_, part), before in zip(self.parts, shapes, strict=True)
        )

    def bind(self, ops: Ops, parameters: FlatParameters, runtime: Runtime) -> None:
        super().bind(ops, parameters, runtime)
        # Whether dy may be read after a sublayer's backward pass. `Recompute` reuses its memory.
        self._keeps_dy = ops.fuses_glue and not any(isinstance(p, Recompute) for p in self.walk())
        needed = self.needs_input_gradient
        for name, part in self.parts:
            part.name = f"{self.name}.{name}"
            part.needs_input_gradient = needed
            part.bind(ops, parameters, runtime)
            if not self.is_parallel:
                needed = needed or any(key.startswith(f"{part.name}.") for key in parameters.slots)


class Sequential(Composite):
    """A sequence of layers as one layer.

    Args:
        names: Names of the layers. Defaults to kind and number.

    Example:
        >>> from mpidl import create_ops
        >>> from mpidl.nn import Dense, Model
        >>> block = Sequential([Dense(16, activation="gelu"), Dense(4)])
        >>> Model([block], (8,), create_ops()).output_shape
        (4,)
    """

    kind = "sequential"
    recordable = True
    is_parallel = False

    def __init__(self, layers: Sequence[Layer], names: Sequence[str] | None = None) -> None:
        super().__init__(layers, names)
        fuse(layers)

    def _renamed_arguments(self) -> dict[str, object]:
        parts = [part for _, part in self.children()]
        return {"layers": parts, "names": [name for name, _ in self.children()]}

    def input_shapes(self, shape: Shape) -> list[Shape]:
        shapes = [shape]
        for name, part in self.parts[:-1]:
            shapes.append(self._part_shape(name, part, shapes[-1]))
        return shapes[: len(self.parts)]

    def output_shape(self, shape: Shape) -> Shape:
        for name, part in self.parts:
            shape = self._part_shape(name, part, shape)
        return shape

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        layers = [part for _, part in self.parts]
        if self.runtime.activations.is_transient:
            return infer_layers(layers, x), lambda dy: None
        x, steps = run_layers(layers, x, train=train)

        def backward(dy: Array) -> Array | None:
            gradient: Array | None = dy
            for step in reversed(steps):
                if gradient is None:
                    break
                gradient = step(gradient)
            return gradient

        return x, backward


def as_layer(layers: Layer | Sequence[Layer]) -> Layer:
    """Return a single layer unchanged, or wrap a sequence of layers in `Sequential`."""
    return layers if isinstance(layers, Layer) else Sequential(layers)


class Residual(Composite):
    """A residual block, y = act(body(x) + shortcut(x)) (He et al., 2016).

    Args:
        body: One or more layers.
        shortcut: One or more layers with the same output shape; by default the identity.
        relu: Apply a ReLU to the sum.

    Attributes:
        ramp: Set this if the sum of both branches is a leaky ReLU, to compute it in one pass.
    """

    kind = "residual"
    recordable = True

    def __init__(
        self,
        body: Layer | Sequence[Layer],
        shortcut: Layer | Sequence[Layer] | None = None,
        *,
        relu: bool = False,
    ) -> None:
        if shortcut is None:
            super().__init__([as_layer(body)], ["body"])
        else:
            super().__init__([as_layer(body), as_layer(shortcut)], ["body", "shortcut"])
        self.has_relu = relu
        self.ramp: Nonlinearity | None = None

    def _renamed_arguments(self) -> dict[str, object]:
        return {"shortcut": None, **dict(self.children())}

    @property
    def fusable_function(self) -> Nonlinearity | None:  # type: ignore[override]
        return None if self.has_relu else self.ramp

    def bind(self, ops: Ops, parameters: FlatParameters, runtime: Runtime) -> None:
        super().bind(ops, parameters, runtime)
        self.recordable = type(self).recordable and self.ramp is None

    def output_shape(self, shape: Shape) -> Shape:
        shapes = [self._part_shape(name, part, shape) for name, part in self.parts]
        if len(shapes) == 1:
            shapes.append(shape)
        if shapes[0] != shapes[1]:
            raise ShapeError(
                f"body and shortcut must have the same output shape, got {shapes[0]} and "
                f"{shapes[1]}",
                where=f"layer {self.name}",
                remedy="use a shortcut with the output shape of the body, for example a 1x1 "
                "convolution with its stride",
            )
        return shapes[0]

    def _last_norm(self) -> BatchNorm | None:
        """Return the body's final batch norm, if the residual addition can be fused into it."""
        last = _end_layer(self.parts[0][1], -1)
        is_plain = type(last).forward is BatchNorm.forward  # an override would not add
        return last if isinstance(last, BatchNorm) and is_plain and not last.has_relu else None

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        if (ramp := self.fusable_function) is not None:
            return run_ramp(self, x, ramp)
        body, norm = self.parts[0][1], self._last_norm() if self.ops.adds_in_norms else None
        if norm is None and self.ops.fuses_glue:
            return self._forward_fused(x, train=train)
        if norm is None:
            output, body_back = body._run_guarded(x, train=train)
        other, other_back = (
            self.parts[1][1]._run_guarded(x, train=train) if len(self.parts) > 1 else (x, None)
        )
        if norm is None:
            y = self.workspace.get("y", output.shape, output.dtype)
            self.ops.add(output, other, y, relu=self.has_relu)
        else:  # the body's final batch norm adds the shortcut and applies the ReLU
            norm.adds = other, self.has_relu
            try:
                y, body_back = body._run_guarded(x, train=train)
            finally:
                norm.adds = None

        def backward(dy: Array) -> Array | None:
            if norm is not None:  # the batch norm overwrites dy with the gradient of the sum
                kept = dy = self.ops.xp.ascontiguousarray(dy)
            else:
                if self.has_relu:
                    self.ops.relu_backward(dy, y, dy)
                kept = self.workspace.passing("dy", dy.shape, dy.dtype)  # the body may overwrite dy
                self.ops.assign(kept, dy)
            return self._join_gradients(dy, kept, body_back, other_back)

        return y, backward

    def _forward_fused(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        """Run the block with the sum inside the last matmul, and without a copy of the gradient."""
        branches = [part for _, part in self.parts]
        other, steps = x, []
        if len(branches) > 1:
            other, step = branches[0]._run_guarded(x, train=train)
            steps.append(step)
        last, addend = _end_layer(branches[-1], -1), None if self.has_relu else other
        run = partial(branches[-1]._run_guarded, x, train=train)
        (y, step), is_added = offer_addend(last, "_output_addend", addend, run)
        steps.append(step)
        if not is_added:
            output, y = y, self.workspace.get("y", y.shape, y.dtype)
            self.ops.add(output, other, y, relu=self.has_relu)
        ends = [_end_layer(branch, -1) for branch in branches]
        is_kept = self._keeps_dy and all(is_builtin(e) and not e._overwrites_gradient for e in ends)

        def backward(dy: Array) -> Array | None:
            if self.has_relu:
                self.ops.relu_backward(dy, y, dy)
            kept = dy
            if not is_kept:
                kept = self.workspace.passing("dy", dy.shape, dy.dtype)
                self.ops.assign(kept, dy)
            return self._join_gradients(dy, kept, *steps)

        return y, backward

    def _join_gradients(
        self, dy: Array, kept: Array, body_back: Backward, other_back: Backward | None = None
    ) -> Array | None:
        """Return the sum of both branches' input gradients; `kept` is the shortcut's `dy`."""
        other = kept if other_back is None else body_back(dy)
        run = partial(body_back, dy) if other_back is None else partial(other_back, kept)
        first = _end_layer(self.parts[-1][1], 0)  # of the branch that runs now
        dx, is_added = offer_addend(first, "_gradient_addend", other, run)
        if dx is None or other is None or not self.needs_input_gradient:
            return None
        if not is_added:
            if other_back is not None:  # the body's gradient receives the sum
                dx, other = other, dx
            self.ops.add(dx, other.reshape(dx.shape), dx, relu=False)
        return dx


def _end_layer(layer: Layer, index: int) -> Layer:
    """Return the first (0) or last (-1) layer of nested sequences, or `layer` if it is none."""
    while type(layer) is Sequential and layer.parts:
        layer = layer.parts[index][1]
    return layer


class Concat(Composite):
    """Concatenation of branches along the last axis; all branches receive the same input.

    Args:
        parts: The branches; `Identity` for the input itself.
        names: Names of the branches. Defaults to kind and number.
    """

    kind = "concat"

    def _renamed_arguments(self) -> dict[str, object]:
        parts = [part for _, part in self.children()]
        return {"parts": parts, "names": [name for name, _ in self.children()]}

    def output_shape(self, shape: Shape) -> Shape:
        return self._joined_shape(
            [self._part_shape(name, part, shape) for name, part in self.parts]
        )

    def _joined_shape(self, shapes: Sequence[Shape]) -> Shape:
        """Return the shape of the concatenated branch outputs."""
        if any(other[:-1] != shapes[0][:-1] for other in shapes):
            raise ShapeError(
                f"cannot concatenate branch outputs with shapes {shapes}",
                where=f"layer {self.name}",
                remedy="make all sizes but the last equal",
            )
        return (*shapes[0][:-1], sum(other[-1] for other in shapes))

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        pairs = zip(self.parts, self._inputs(x), strict=True)
        results = [part._run_guarded(branch_x, train=train) for (_, part), branch_x in pairs]
        widths = [output.shape[-1] for output, _ in results]
        y = self.workspace.get("y", (*results[0][0].shape[:-1], sum(widths)), x.dtype)
        edges = [sum(widths[:index]) for index in range(len(widths) + 1)]
        for index, (output, _) in enumerate(results):
            self.ops.copy_rows(output, y[..., edges[index] : edges[index + 1]])

        def backward(dy: Array) -> Array | None:
            total: Array | None = None
            skips = []  # gradients of identity branches, which are added without a copy
            for index, (output, step) in enumerate(results):
                columns = dy[..., edges[index] : edges[index + 1]]
                if self._keeps_dy and type(self.parts[index][1]) is Identity and output is x:
                    skips.append(columns)
                    continue
                part = self.workspace.passing(f"dy{index}", output.shape, output.dtype)
                self.ops.copy_rows(columns, part)
                gradient = step(part)
                if gradient is None or not self.needs_input_gradient:
                    continue
                # An identity branch returns our scratch array, which can become the accumulator.
                reuse = total is None and gradient is part and part.shape == x.shape
                if skips and total is None and gradient.flags.c_contiguous:
                    total = self.workspace.passing("dx", x.shape, x.dtype)
                    self.ops.copy_rows(skips.pop(), total, gradient.reshape(x.shape))
                else:
                    total = part if reuse else self._add(total, gradient, index, x)
            for columns in skips if self.needs_input_gradient else ():
                addend = total
                if total is None:
                    total = self.workspace.passing("dx", x.shape, x.dtype)
                self.ops.copy_rows(columns, total, addend)
            return total

        return y, backward

    def _inputs(self, x: Array) -> list[Array]:
        """Return the input of each branch."""
        return [x] * len(self.parts)

    def _add(self, total: Array | None, gradient: Array, index: int, x: Array) -> Array:
        """Accumulate the input gradient of branch `index` into `total`, which may be None."""
        if total is None:
            total = self.workspace.passing("dx", x.shape, x.dtype)
            total[...] = gradient
        else:
            self.ops.add(total, gradient.reshape(total.shape), total, relu=False)
        return total


class Identity(ShapePreserving):
    """A layer that returns its input unchanged."""

    kind = "identity"
    recordable = True
    capturable = True

    def activation_elements(self, shape: Shape) -> int:
        return 0

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        return x, lambda dy: dy


class Recompute(Composite):
    """Activation checkpointing (Chen et al., 2016).

    Recomputes the activations of the body in the backward pass instead of keeping them. Each
    `Recompute` layer keeps only its output. The memory for the recomputed activations is shared by
    all `Recompute` layers of a model whose bodies have the same structure.

    Args:
        body: One or more layers.
    """

    kind = "recompute"
    defers_gradients = False  # the next block overwrites the activations that deferred work reads

    def __init__(self, body: Layer | Sequence[Layer]) -> None:
        super().__init__([as_layer(body)], ["body"])

    def _renamed_arguments(self) -> dict[str, object]:
        return dict(self.children())

    def output_shape(self, shape: Shape) -> Shape:
        return self._part_shape("body", self.parts[0][1], shape)

    def activation_elements(self, shape: Shape) -> int:
        return math.prod(self.output_shape(shape))

    def bind(self, ops: Ops, parameters: FlatParameters, runtime: Runtime) -> None:
        super().bind(ops, parameters, runtime)
        for layer in self.parts[0][1].walk():
            layer.workspace_name = f"recomputed {layer.kind}{layer.name[len(self.name) :]}"

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        body = self.parts[0][1]
        output, _ = body._run_guarded(x, train=train)
        y = self.workspace.get("y", output.shape, output.dtype)
        y[...] = output

        def backward(dy: Array) -> Array | None:
            # dy may be in memory that the body is about to overwrite
            shared = self.runtime.activations.workspace("recomputed")
            kept = shared.get("dy", dy.shape, dy.dtype)
            kept[...] = dy
            self.runtime.recomputing = True
            try:
                _, step = body._run_guarded(x, train=train)
            finally:
                self.runtime.recomputing = False
            return step(kept)

        return y, backward


class PerField(Concat):
    """Applies separate layers to each field of a sample and concatenates their outputs.

    Use it as the first layer of a model with several input fields. Its input is one row per sample,
    in which the flattened fields are concatenated.

    Args:
        fields: Shape of each field by name, as passed to the model function.
        branches: The layers for each field, by name.

    Attributes:
        branches_take_ids: For each field, whether its branch takes integer ids.
    """

    kind = "per_field"

    def __init__(
        self, fields: Mapping[str, Shape], branches: Mapping[str, Sequence[Layer]]
    ) -> None:
        super().__init__([Sequential(branches[name]) for name in fields], list(fields))
        if unknown := [name for name in branches if name not in fields]:
            what = f"the branches {unknown} have no field; the fields are {list(fields)}"
            raise ConfigError(what, where="PerField", remedy="rename or remove these branches")
        self._shapes = list(fields.values())
        self._ends = list(accumulate(map(prod, self._shapes)))
        inner = [[layer for layer in part.walk() if layer.takes_ids] for _, part in self.parts]
        self.branches_take_ids = [bool(id_layers) for id_layers in inner]
        pairs = zip(fields, self.branches_take_ids, strict=True)
        self.field_dtypes = {name: "int64" for name, takes_ids in pairs if takes_ids}
        for layer in chain.from_iterable(inner):
            layer.takes_ids = False  # the model's input row is floating point

    def _renamed_arguments(self) -> dict[str, object]:
        branches = {name: [inner for _, inner in part.children()] for name, part in self.children()}
        fields = dict(zip(branches, self.input_shapes(()), strict=True))
        return {"fields": fields, "branches": branches}

    def input_shapes(self, shape: Shape) -> list[Shape]:
        return self._shapes

    def output_shape(self, shape: Shape) -> Shape:
        if shape != (self._ends[-1],):
            raise self.shape_error(shape, f"the fields have {self._ends[-1]} elements in total")
        pairs = zip(self.parts, self._shapes, strict=True)
        return self._joined_shape([self._part_shape(*part, field) for part, field in pairs])

    def _inputs(self, x: Array) -> list[Array]:
        inputs = []
        for index, (shape, end) in enumerate(zip(self._shapes, self._ends, strict=True)):
            dtype = np.dtype(np.int64) if self.branches_take_ids[index] else x.dtype
            part = self.workspace.get(f"x{index}", (len(x), prod(shape)), dtype)
            part[...] = x[:, end - prod(shape) : end]
            inputs.append(part.reshape(len(x), *shape))
        return inputs

    def _add(self, total: Array | None, gradient: Array, index: int, x: Array) -> Array:
        """Write the gradient of field `index` into its columns of the input gradient."""
        if total is None:
            total = self.workspace.passing("dx", x.shape, x.dtype)
            total[...] = 0  # tokens have no gradient
        size, end = prod(self._shapes[index]), self._ends[index]
        total[:, end - size : end] = gradient.reshape(len(x), size)
        return total
