"""Batch, layer, RMS and group normalization."""

from __future__ import annotations

import math
from collections.abc import Callable

from mpidl.backend import Array, accumulator
from mpidl.backend.contract.basic import Nonlinearity
from mpidl.backend.contract.normalization import ChannelNorm, GroupNormPass
from mpidl.nn.layer import Backward, Layer, Shape, ShapePreserving
from mpidl.nn.layers.conv import Conv1D, Conv2D, Conv3D
from mpidl.nn.specs import ParameterSpec


class BatchNorm(ShapePreserving):
    """Batch normalization of the channels (last axis), with scale and bias.

    Ioffe and Szegedy, 2015. Statistics are taken over batch and positions; outside training the
    running statistics replace them.

    Args:
        relu: Apply a ReLU to the output.
        momentum: Weight of the latest batch in the running mean and (unbiased) variance.
        eps: Added to the variance.
        synchronized: Compute statistics over the batches of all ranks, with one small all-reduce in
            each forward and backward pass. A plain loop needs `Model(comm=)` for this. If False,
            statistics are per rank, and the running statistics are averaged over ranks before
            they are saved.

    Attributes:
        adds: A fused residual connection, as (residual array, whether a ReLU follows the sum).
            `Residual` sets it during a forward pass, and this layer adds the array to its output.
            The backward pass overwrites the output gradient with the gradient of the residual
            array.
    """

    kind = "batch_norm"
    capturable = True
    has_batch_statistics = True

    def __init__(
        self,
        *,
        relu: bool = False,
        momentum: float = 0.1,
        eps: float = 1e-5,
        synchronized: bool = True,
    ) -> None:
        super().__init__()
        self.has_relu = relu
        self.momentum = momentum
        self.eps = eps
        self.needs_collective = synchronized
        self.state_differs = not synchronized
        self.adds: tuple[Array, bool] | None = None

    def declare(self, shape: Shape) -> list[ParameterSpec]:
        c = (shape[-1],)
        return [
            ParameterSpec("weight", c, "ones"),
            ParameterSpec("bias", c),
            ParameterSpec("running_mean", c, trainable=False),
            ParameterSpec("running_var", c, "ones", trainable=False),
        ]

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        return self._normalize(x, None, train=train)

    def forward_activated(
        self, x: Array, activation: Nonlinearity, *, train: bool
    ) -> tuple[Array, Backward] | None:
        can_fuse = self.ops.activates_in_norms and not self.has_relu
        return self._normalize(x, activation, train=train) if can_fuse else None

    def infer_after(
        self, conv: Conv1D | Conv2D | Conv3D, x: Array, activation: Nonlinearity | None
    ) -> Array:
        """Compute a convolution, this layer and an activation for inference, in one array."""
        y = self.workspace.get("y", (len(x), *conv.output_shape(x.shape[1:])), x.dtype)
        conv.convolve_and_normalize(x, y, self._arguments(y, activation))
        return y

    def _arguments(self, x: Array, activation: Nonlinearity | None) -> ChannelNorm:
        addend, relu = self.adds or (None, self.has_relu)
        shape = 1, math.prod(x.shape[:-1]), x.shape[-1]
        return ChannelNorm(
            weight=self.value("weight"),
            bias=self.value("bias"),
            running_mean=self.value("running_mean"),
            running_var=self.value("running_var"),
            space=self.workspace.get,
            reduce=self._reduction(),
            relu=relu,
            momentum=0.0 if self.runtime.recomputing else self.momentum,
            eps=self.eps,
            addend=None if addend is None else addend.reshape(shape),
            activation=activation,
        )

    def _normalize(
        self, x: Array, activation: Nonlinearity | None, *, train: bool
    ) -> tuple[Array, Backward]:
        flat = x.reshape(1, math.prod(x.shape[:-1]), x.shape[-1])
        norm = self._arguments(x, activation)
        y = self.workspace.get("y", x.shape, x.dtype)
        self.ops.batch_norm_forward(norm, flat, y, train=train)

        def backward(dy: Array) -> Array | None:
            norm.weight = self.value("weight")  # ZeRO-3 may have moved it since the forward pass
            gradients = self.gradient("weight"), self.gradient("bias")
            dy = dy.reshape(flat.shape)
            needed, dx = self.needs_input_gradient, dy
            if needed and norm.addend is not None:
                dx = self.workspace.passing("dx", flat.shape, x.dtype)
            if norm.reduce is not None and self.runtime._find_rank_weight is not None:
                norm.reduce = self.runtime._reduce_gradients
            self.ops.batch_norm_backward(norm, dy, flat, y, gradients, to_input=needed, dx=dx)
            return dx.reshape(x.shape) if needed else None

        return y, backward

    def _reduction(self) -> Callable[[Array], None] | None:
        """Return the in-place all-reduce for the statistics, or None if they are local."""
        return self.runtime.reduce if self.needs_collective else None


class LayerNorm(ShapePreserving):
    """Layer normalization over the last axis, with scale and bias (Ba et al., 2016).

    Args:
        eps: Added to the variance.
    """

    kind = "layer_norm"
    capturable = True
    recordable = True
    defers_gradients = True
    center = True

    def __init__(self, eps: float = 1e-5) -> None:
        super().__init__()
        self.eps = eps

    def declare(self, shape: Shape) -> list[ParameterSpec]:
        scale = ParameterSpec("weight", (shape[-1],), "ones")
        return [scale, ParameterSpec("bias", (shape[-1],))] if self.center else [scale]

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        rows = x.reshape(-1, x.shape[-1])
        y = self.workspace.get("y", rows.shape, x.dtype)
        mean = self.workspace.get("mean", (len(rows),), accumulator(x.dtype))
        rstd = self.workspace.get("rstd", (len(rows),), accumulator(x.dtype))
        bias = self.value("bias") if self.center else None
        self.ops.row_norm_forward(
            rows, self.value("weight"), bias, y, mean, rstd, eps=self.eps, center=self.center
        )

        def backward(dy: Array) -> Array | None:
            dy = dy.reshape(rows.shape)

            def compute() -> None:
                dbias = self.gradient("bias") if self.center else None
                self.ops.row_norm_parameters(dy, rows, mean, rstd, self.gradient("weight"), dbias)

            self.compute_gradients(compute)
            if not self.needs_input_gradient:
                return None
            dx = self.workspace.passing("dx", rows.shape, x.dtype)
            inputs = dy, rows, self.value("weight"), mean, rstd
            if (addend := self._take_gradient_addend(rows.shape)) is None:
                self.ops.row_norm_backward(*inputs, dx, center=self.center)
            else:
                sizes = *rows.shape, int(self.center)
                self.ops.launch("row_norm_backward_add", *inputs, addend, dx, *sizes)
            return dx.reshape(x.shape)

        return y.reshape(x.shape), backward


class RMSNorm(LayerNorm):
    """Root mean square normalization over the last axis, with scale (Zhang and Sennrich, 2019).

    Args:
        eps: Added to the mean square.
    """

    kind = "rms_norm"
    recordable = True
    center = False


class GroupNorm(Layer):
    """Group normalization of the channels (last axis), with scale and bias (Wu and He, 2018).

    Args:
        groups: Number of groups; must divide the number of channels.
        relu: Apply a ReLU to the output.
        eps: Added to the variance.
    """

    kind = "group_norm"
    capturable = True

    def __init__(self, groups: int = 8, *, relu: bool = False, eps: float = 1e-5) -> None:
        super().__init__()
        self.groups = groups
        self.has_relu = relu
        self.eps = eps

    def output_shape(self, shape: Shape) -> Shape:
        if shape[-1] % self.groups:
            raise self.shape_error(
                shape, f"the number of channels must be divisible by {self.groups} groups"
            )
        return shape

    def declare(self, shape: Shape) -> list[ParameterSpec]:
        return [ParameterSpec("weight", (shape[-1],), "ones"), ParameterSpec("bias", (shape[-1],))]

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        return self._normalize(x, None)

    def forward_activated(
        self, x: Array, activation: Nonlinearity, *, train: bool
    ) -> tuple[Array, Backward] | None:
        can_fuse = self.ops.activates_in_norms and not self.has_relu
        return self._normalize(x, activation) if can_fuse else None

    def _normalize(self, x: Array, activation: Nonlinearity | None) -> tuple[Array, Backward]:
        flat = x.reshape(x.shape[0], math.prod(x.shape[1:-1]), x.shape[-1])
        ranks, total = self._division()
        norm = GroupNormPass(
            weight=self.value("weight"),
            bias=self.value("bias"),
            groups=self.groups,
            space=self.workspace.get,
            ranks=ranks,
            total=total,
            relu=self.has_relu,
            eps=self.eps,
            activation=activation,
        )
        y = self.workspace.get("y", x.shape, x.dtype)
        self.ops.group_norm_forward(norm, flat, y)

        def backward(dy: Array) -> Array | None:
            norm.weight = self.value("weight")  # ZeRO-3 may have moved it since the forward pass
            gradients = self.gradient("weight"), self.gradient("bias")
            needed = self.needs_input_gradient
            dy = dy.reshape(flat.shape)
            self.ops.group_norm_backward(norm, dy, flat, y, gradients, to_input=needed)
            return dy.reshape(x.shape) if needed else None

        return y, backward

    def _division(self) -> tuple[int, Callable[[Array], Array] | None]:
        """Return how many ranks each sample is sharded over, and a function that sums over them."""
        return 1, None
