"""Tensor-parallel linear, embedding and attention layers, as in Megatron-LM."""

from __future__ import annotations

import copy
import math
from dataclasses import replace
from typing import Any

from numpy.typing import DTypeLike

from mpidl.backend import Array, Ops
from mpidl.collectives import Group, all_gather, all_reduce
from mpidl.collectives.schedule import block_range
from mpidl.errors import ConfigError
from mpidl.nn import (
    Conv1D,
    Conv2D,
    Conv3D,
    ConvTranspose2D,
    Dense,
    Embedding,
    FlatParameters,
    Layer,
    ParameterSpec,
    Runtime,
    SelfAttention,
    SpectralConv,
)
from mpidl.nn.layer import Backward, Shape
from mpidl.nn.specs import ParameterPart


class Wrapper(Layer, base=True):
    """Base class of layers that wrap the layer `inner` and add communication to it."""

    def __init__(self, inner: Layer, group: Group) -> None:
        self.kind = inner.kind
        super().__init__()
        self.inner = inner
        self.group = group
        self.has_relu = inner.has_relu
        self.takes_ids = inner.takes_ids
        self.needs_collective = inner.needs_collective
        self.defers_gradients = inner.defers_gradients

    def children(self) -> list[tuple[str, Layer]]:
        return self.inner.children()

    def output_shape(self, shape: Shape) -> Shape:
        self.inner.name = self.name
        return self.inner.output_shape(shape)

    def declare(self, shape: Shape) -> list[ParameterSpec]:
        return self.inner.declare(shape)

    def flops(self, shape: Shape) -> float:
        return self.inner.flops(shape)

    def activation_elements(self, shape: Shape) -> int:
        return self.inner.activation_elements(shape)

    def bind(self, ops: Ops, parameters: FlatParameters, runtime: Runtime) -> None:
        super().bind(ops, parameters, runtime)
        self.inner.name = self.name
        self.inner.number = self.number
        self.inner.needs_input_gradient = self.needs_input_gradient
        self.inner.bind(ops, parameters, runtime)

    def pass_inside(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        """Run the forward pass of the inner layer."""
        self.inner.workspace_name = self.workspace_name  # it may be shared by several layers
        return self.inner.forward(x, train=train)

    def space(self, name: str, shape: Shape, dtype: DTypeLike) -> Array:
        """Return a workspace buffer that is separate from the inner layer's buffers."""
        return self.workspace.get(f"{type(self).__name__} {name}", shape, dtype)

    def sum(self, array: Array) -> None:
        """Sum an array of any shape over the ranks, in place."""
        all_reduce(array.reshape(-1), comm=self.group, name=self.name)


# The attribute with the number of outputs, and the axes of the weight with inputs and outputs
LINEAR: dict[type[Layer], tuple[str, int, int]] = {
    Dense: ("units", -2, -1),
    Conv1D: ("channels", -2, -1),
    Conv2D: ("channels", -2, -1),
    Conv3D: ("channels", -2, -1),
    ConvTranspose2D: ("channels", -1, -2),
    SpectralConv: ("channels", -2, -1),
}


def is_linear(layer: Layer) -> bool:
    """Return whether a layer can be sharded along its input or output features."""
    return type(layer) in LINEAR and getattr(layer, "groups", 1) == 1


def outputs_of(layer: Any) -> int:
    """Return the number of output features of a linear layer."""
    count: int = getattr(layer, LINEAR[type(layer)][0])
    return count


def cut_parameter(
    spec: ParameterSpec, axis: int, part: tuple[int, int], among: str = "tensor"
) -> ParameterSpec:
    """Return the spec of a parameter's shard [start, stop) = `part` along `axis`.

    Args:
        among: The mesh axis over which the parameter is sharded.
    """
    axis %= len(spec.shape)
    shape = (*spec.shape[:axis], part[1] - part[0], *spec.shape[axis + 1 :])
    return replace(
        spec, shape=shape, slab=ParameterPart(spec.shape, spec.shape, axis, *part, among)
    )


class _Divided(Wrapper, base=True):
    """Base class of sharded linear layers.

    Args:
        size: Number of input or output features that are sharded.

    Raises:
        ConfigError: There are fewer features than ranks.
    """

    def __init__(self, layer: Layer, group: Group, size: int) -> None:
        if size < group.size:
            raise ConfigError(
                f"the layer's {size} outputs cannot be divided among {group.size} ranks",
                where=f"layer {layer.name}",
                remedy="choose a wider layer or a smaller parallel.tensor, or remove the layer "
                "from the tensor-parallel rules of the model (split)",
                agreed=True,
            )
        local: Any = copy.copy(layer)
        if isinstance(local, Conv2D):
            local.relu_gradient_is_fused = False
        if isinstance(local, Dense):
            local.rectifies = False  # the local outputs may be partial sums
        super().__init__(local, group)
        self.layer = layer
        self.size = size
        self.part = block_range(group.rank, group.size, size)

    def flops(self, shape: Shape) -> float:
        return self.layer.flops(shape) / self.group.size


class ColumnParallel(_Divided, base=True):
    """A linear layer that computes this rank's slice of the output features."""

    def __init__(self, layer: Layer, group: Group) -> None:
        super().__init__(layer, group, outputs_of(layer))
        setattr(self.inner, LINEAR[type(layer)][0], self.part[1] - self.part[0])

    def declare(self, shape: Shape) -> list[ParameterSpec]:
        axis = LINEAR[type(self.layer)][2]
        return [  # biases have one axis, and the rows of a tied embedding are outputs
            cut_parameter(spec, 0 if spec.tied or len(spec.shape) == 1 else axis, self.part)
            for spec in self.layer.declare(shape)
        ]

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        y, step = self.pass_inside(x, train=train)

        def backward(dy: Array) -> Array | None:
            dx = step(dy)
            if dx is not None:
                self.sum(dx)
            return dx

        return y, backward


class Gathered(ColumnParallel, base=True):
    """A column-parallel layer whose outputs are all-gathered.

    Attributes:
        leaves_apart: Skip the all-gather in training, because the loss accepts sharded logits
            (`mpidl.parallel.loss`).
    """

    leaves_apart = False

    def output_shape(self, shape: Shape) -> Shape:
        self.layer.name = self.name
        return self.layer.output_shape(shape)

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        local, step = super().forward(x, train=train)
        if train and self.leaves_apart:
            return local, step
        y = self.space("gathered", (*local.shape[:-1], self.size), local.dtype)
        gather_last(local, y, self.group, self.space, self.name)

        def backward(dy: Array) -> Array | None:
            part = self.space("dpart", local.shape, local.dtype)
            part[...] = dy.reshape(y.shape)[..., slice(*self.part)]
            return step(part)

        return y, backward


def gather_last(local: Array, whole: Array, group: Group, space: Any, name: str) -> None:
    """All-gather arrays along their last axis into `whole`.

    Args:
        local: This rank's slice of the last axis, as given by `block_range`.
        space: Allocates a buffer from a name, a shape and a dtype.
    """
    rows, size = math.prod(local.shape[:-1]), whole.shape[-1]
    most = -(-size // group.size)
    blocks = space("blocks", (group.size, rows, most), local.dtype)
    blocks[group.rank, :, : local.shape[-1]] = local.reshape(rows, -1)
    all_gather(blocks.reshape(-1), comm=group, name=name)
    flat = whole.reshape(rows, size)
    for rank in range(group.size):
        low, high = block_range(rank, group.size, size)
        flat[:, low:high] = blocks[rank, :, : high - low]


class RowParallel(_Divided, base=True):
    """Multiplies a slice of the input features and all-reduces the partial results.

    The bias is replicated, and added after the all-reduce and before the activation.

    Args:
        inputs: Number of input features of the unsharded layer.
    """

    def __init__(self, layer: Any, group: Group, inputs: int) -> None:
        super().__init__(layer, group, inputs)
        inner: Any = self.inner
        self.bias = bool(getattr(layer, "bias", False))
        self.activation = "relu" if layer.has_relu else getattr(layer, "activation", None)
        inner.bias = inner.has_relu = False
        inner.activation = None

    def _whole_input(self, shape: Shape) -> Shape:
        return (*shape[:-1], self.size)

    def output_shape(self, shape: Shape) -> Shape:
        self.layer.name = self.name
        return self.layer.output_shape(self._whole_input(shape))

    def declare(self, shape: Shape) -> list[ParameterSpec]:
        axis = LINEAR[type(self.layer)][1]
        weight, *bias = self.layer.declare(self._whole_input(shape))
        return [cut_parameter(weight, axis, self.part), *bias]

    def flops(self, shape: Shape) -> float:
        return super().flops(self._whole_input(shape))

    def activation_elements(self, shape: Shape) -> int:
        return self.layer.activation_elements(self._whole_input(shape))

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        z, step = self.pass_inside(x, train=train)
        self.sum(z)
        relu = self.activation == "relu"
        rows = z.reshape(-1, z.shape[-1])
        if self.bias:
            self.ops.bias_act(rows, self.value("bias"), relu=relu)
        elif relu:
            self.ops.act_forward(z, z, "relu")
        y = z
        if self.activation and not relu:
            y = self.space("active", z.shape, z.dtype)
            self.ops.act_forward(z, y, self.activation)

        def backward(dy: Array) -> Array | None:
            dy = dy.reshape(z.shape)
            if relu:
                self.ops.relu_backward(dy, y, dy)
            elif self.activation:
                self.ops.act_backward(dy, z, y, dy, self.activation)
            if self.bias:
                self.compute_gradients(
                    lambda: self.ops.column_sums(dy.reshape(rows.shape), self.gradient("bias"))
                )
            return step(dy)

        return y, backward


class DividedVocabulary(Wrapper, base=True):
    """A vocabulary-parallel embedding: each rank looks up its tokens, and the results are summed.

    Attributes:
        rows: Number of rows on all ranks together.
    """

    def __init__(self, layer: Embedding, group: Group) -> None:
        self.part = block_range(group.rank, group.size, layer.rows)
        local = Embedding(self.part[1] - self.part[0], layer.width)
        super().__init__(local, group)
        self.layer = layer
        self.rows = layer.rows

    def declare(self, shape: Shape) -> list[ParameterSpec]:
        table, *positions = self.layer.declare(shape)
        return [cut_parameter(table, 0, self.part), *positions]

    def bind(self, ops: Ops, parameters: FlatParameters, runtime: Runtime) -> None:
        super().bind(ops, parameters, runtime)
        self.layer.name = self.name
        self.layer.bind(ops, parameters, runtime)  # adds the positions

    def look_up(self, x: Any, *, train: bool) -> tuple[Array, Backward]:
        """Embed tokens of any shape, without adding positional embeddings."""
        start, stop = self.part
        foreign = (x < start) | (x >= stop)
        y, step = self.pass_inside(self.ops.xp.where(foreign, 0, x - start), train=train)
        y[foreign] = 0
        self.sum(y)

        def backward(dy: Array) -> Array | None:
            local = dy.reshape(y.shape).copy()
            local[foreign] = 0
            return step(local)

        return y, backward

    def forward(self, x: Any, *, train: bool) -> tuple[Array, Backward]:
        y, step = self.look_up(x, train=train)
        if not self.layer.positions:
            return y, step
        self.layer.add_positions("positions", y, y)

        def backward(dy: Array) -> Array | None:
            self.compute_gradients(lambda: self.layer.sum_positions("positions", dy))
            return step(dy)

        return y, backward


class DividedHeads(SelfAttention):
    """Self-attention whose heads are sharded over the ranks. It all-reduces once in each pass.

    Raises:
        ConfigError: The number of ranks does not divide the number of heads.
    """

    def __init__(self, layer: SelfAttention, group: Group) -> None:
        super().__init__(layer.heads, causal=layer.causal, bias=layer.bias)
        self.group = group
        self.attention = layer.attention
        self._declare_whole = layer.declare
        if self.heads % group.size:
            sizes = [size for size in range(1, self.heads + 1) if self.heads % size == 0]
            raise ConfigError(
                f"{self.heads} heads cannot be divided equally among {group.size} ranks",
                setting="parallel.tensor",
                remedy=f"set parallel.tensor to one of {sizes}, or choose another number of heads",
                agreed=True,
            )

    def declare(self, shape: Shape) -> list[ParameterSpec]:
        width, heads = shape[1], self.heads
        dim, local = width // heads, heads // self.group.size
        part = self.group.rank * local, (self.group.rank + 1) * local
        views: dict[str, tuple[Shape, Shape, int]] = {
            "qkv.weight": ((width, 3 * local * dim), (width, 3, heads, dim), 2),
            "qkv.bias": ((3 * local * dim,), (3, heads, dim), 1),
            "out.weight": ((local * dim, width), (heads, dim, width), 0),
        }
        specs = []
        for spec in self._declare_whole(shape):
            if spec.name in views:
                local_shape, view, axis = views[spec.name]
                spec = replace(
                    spec, shape=local_shape, slab=ParameterPart(spec.shape, view, axis, *part)
                )
            specs.append(spec)
        return specs

    def flops(self, shape: Shape) -> float:
        return super().flops(shape) / self.group.size

    def activation_elements(self, shape: Shape) -> int:
        whole = super().activation_elements(shape)
        return shape[0] * shape[1] + (whole - shape[0] * shape[1]) // self.group.size

    @property
    def own_heads(self) -> int:
        return self.heads // self.group.size

    def project(self, name: str, x: Array) -> Array:
        y = super().project(name, x)
        if name == "out":
            all_reduce(y.reshape(-1), comm=self.group, name=self.name)
        return y

    def _bias(self, name: str) -> Array | None:
        # the output bias precedes the all-reduce, so only one rank may add it
        return super()._bias(name) if name == "qkv" or self.group.rank == 0 else None

    def _project_back(self, name: str, x: Array, dy: Array, dx: Array | None) -> None:
        super()._project_back(name, x, dy, dx)
        if name == "qkv" and dx is not None:
            all_reduce(dx.reshape(-1), comm=self.group, name=self.name)
