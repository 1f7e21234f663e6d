"""Fully connected layer."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

from mpidl.backend import Array, Ops
from mpidl.errors import ConfigError, nearest
from mpidl.nn.layer import Backward, Layer, Shape, check_flag
from mpidl.nn.layers.activation import check_activation
from mpidl.nn.parameters import FlatParameters
from mpidl.nn.runtime import Activated, Runtime
from mpidl.nn.specs import INITIALIZERS, ParameterSpec

if TYPE_CHECKING:
    from mpidl.nn.layers.embedding import Embedding


class Dense(Layer):
    """A fully connected layer, y (..., units) = act(x (..., inputs) @ weight + bias).

    Args:
        units: Number of outputs.
        relu: Short for activation="relu".
        activation: The name of an `Activation`, such as "gelu", "silu" or "tanh".
        bias: Whether to add a bias.
        init: Weight initializer, as listed under `ParameterSpec`. Defaults to he_normal with
            a ReLU, otherwise lecun_normal.
        tied: An earlier embedding whose transposed weight this layer shares (weight tying, Press
            and Wolf, 2017).

    Attributes:
        feeds_dense: Whether another dense layer is the only consumer of the output. Set by `fuse`.
        rectifies: Whether the next two layers are a ReLU and a dense layer. The ReLU is then fused
            into this layer's matmul, if the backend supports that. Set by `fuse`.

    Raises:
        ConfigError: `units` differs from the vocabulary size of the tied embedding.

    Example:
        >>> from mpidl.nn import Dense
        >>> layer = Dense(10, activation="gelu")
        >>> [(spec.name, spec.shape) for spec in layer.declare((32,))]
        [('weight', (32, 10)), ('bias', (10,))]
    """

    kind = "dense"
    capturable = True
    recordable = True
    defers_gradients = True
    _pads_output = False  # whether the output may have padded rows; see `padded_logits`

    def __init__(
        self,
        units: int,
        *,
        relu: bool = False,
        activation: str | None = None,
        bias: bool = True,
        init: str | None = None,
        tied: Embedding | None = None,
    ) -> None:
        super().__init__()
        if tied is not None and tied.rows != units:
            raise ConfigError(
                f"a dense layer of {units} outputs is tied to an embedding of {tied.rows} tokens, "
                "but the two sizes must be equal",
                remedy="set units to the vocabulary size of the embedding",
            )
        check_flag(self, "relu", relu)
        if isinstance(init, str) and init and init not in INITIALIZERS:
            raise ConfigError(
                f"unknown init={init!r}", where="Dense", remedy=nearest(init, INITIALIZERS)
            )
        if relu:
            if activation not in (None, "relu"):
                what = f"relu=True cannot be combined with activation={activation!r}"
                raise ConfigError(what, where="Dense", remedy="remove one of them")
            activation = "relu"
        if activation is not None:
            check_activation(activation)
        self.units = units
        self.bias = bias
        self.init = init
        self.tied = tied
        # The kernel that adds the bias also applies a ReLU, so that no second array is kept for the
        # backward pass. Without a bias there is no such kernel.
        self.has_relu = activation == "relu" and bool(bias)
        self.activation = None if self.has_relu else activation
        self.feeds_dense = self.rectifies = False

    def _renamed_arguments(self) -> dict[str, object]:
        activation = "relu" if self.has_relu else self.activation
        return {"relu": False, "activation": activation, "init": None}

    def output_shape(self, shape: Shape) -> Shape:
        if len(shape) in (0, 3):  # an image was most likely meant to be flattened
            raise self.shape_error(
                shape,
                "a dense layer needs vectors (put a flatten layer before it) or sequences of them",
            )
        if self.tied is not None and shape[-1] != self.tied.width:
            raise self.shape_error(
                shape, f"the tied embedding {self.tied.name} has width {self.tied.width}"
            )
        return (*shape[:-1], self.units)

    def declare(self, shape: Shape) -> list[ParameterSpec]:
        init = self.init or ("he_normal" if self.has_relu else "lecun_normal")
        weight = ParameterSpec("weight", (shape[-1], self.units), init, fan_in=shape[-1])
        if self.tied is not None:
            weight = ParameterSpec(self.table, (self.units, shape[-1]), tied=True)
        return [weight, ParameterSpec("bias", (self.units,))] if self.bias else [weight]

    @property
    def is_linear(self) -> bool:
        """Whether the layer adds a bias and applies no activation."""
        return self.bias and not self.has_relu and self.activation is None

    @property
    def _is_activated(self) -> bool:
        return self.has_relu or self.activation is not None

    @property
    def _overwrites_gradient(self) -> bool:
        return self._is_activated

    @property
    def table(self) -> str:
        """The full name of the tied embedding's weight, or "" if the layer is not tied."""
        return "" if self.tied is None else f"{self.tied.name}.weight"

    def value(self, name: str) -> Array:
        if name == "weight" and self.tied is not None:
            return self.parameters.tied_value(self.table).T
        return super().value(name)

    def bind(self, ops: Ops, parameters: FlatParameters, runtime: Runtime) -> None:
        super().bind(ops, parameters, runtime)
        self.is_frozen &= self.tied is None  # a tied layer adds to the embedding's gradient
        if getattr(self.tied, "runtime", runtime) is not runtime:
            raise ConfigError(
                "the layer is tied to an embedding of another model",
                where=f"layer {self.name}",
                remedy="tie the layer to an embedding of the same model",
            )

    def flops(self, shape: Shape) -> float:
        return 2.0 * math.prod(shape) * self.units

    def activation_elements(self, shape: Shape) -> int:
        return math.prod(self.output_shape(shape)) * (2 if self.activation else 1)

    def _fusable_activation(self, *, train: bool) -> str:
        """Return this layer's activation name if the next layer can fuse its backward, else ""."""
        kind = "relu" if self.has_relu or self.rectifies else self.activation or ""
        is_read = self.feeds_dense or self.rectifies
        is_last = self.runtime.activations.until == self.name
        return (
            kind if train and is_read and not is_last and kind in self.ops.fused_gradients else ""
        )

    def _compute(self, rows: Array, z: Array, fusable: str) -> tuple[Array, Any]:
        """Compute the output for `rows`, and write the pre-activation to `z`.

        Returns:
            The output, and the array that the next layer needs to fuse the backward of the
            activation `fusable` (or None).
        """
        weight, bias = self.value("weight"), self.addend("bias") if self.bias else None
        if fusable == "relu" and bias is not None:
            return z, self.ops.dense_rectified(rows, weight, bias, z, self.workspace.get)
        if not self._is_activated and (addend := self._take_output_addend(z.shape)) is not None:
            self.ops.matmul_add(rows, weight, bias, addend, z)
            return z, None
        if not self.activation:
            self.ops.dense_forward(rows, weight, bias, z, relu=self.has_relu)
            return z, None
        is_transient = self.runtime.activations.is_transient
        y = z if is_transient else self.workspace.get("y", z.shape, z.dtype)
        if self.activation in self.ops.fused_activations:
            self.ops.dense_activated(rows, weight, bias, z, y, self.activation)
        else:
            self.ops.dense_forward(rows, weight, bias, z, relu=False)
            self.ops.act_forward(z, y, self.activation)
        return y, z if fusable not in ("", "relu") else None

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        rows = x.reshape(-1, x.shape[-1])
        stride = self.ops.padded_length(self.units, x.dtype) if self._pads_output else self.units
        z = self.workspace.get("z", (rows.shape[0], stride), x.dtype)
        if stride > self.units:
            z = z[:, : self.units]
        before, fusable = (
            self.runtime.activations.activated_before(x),
            self._fusable_activation(train=train),
        )
        y, kept = self._compute(rows, z, fusable)
        output = y.reshape(*x.shape[:-1], self.units)
        fused = (
            None if kept is None else self.runtime.activations.offer_fusion(output, fusable, kept)
        )

        def backward(dy: Array) -> Array | None:
            dy = dy.reshape(z.shape)
            if fused is None or not fused.is_passed:
                self._activation_backward(dy, z, y)
            weight, aligned_dy = self.value("weight"), self.ops.align_rows(dy, rows.shape[1])
            dx = None
            if self.needs_input_gradient:
                dx = self._input_gradient(aligned_dy, weight, rows, before).reshape(x.shape)
            self.compute_gradients(lambda: self._parameter_gradients(rows, weight, dy, aligned_dy))
            return dx

        return output, backward

    def _activation_backward(self, dy: Array, z: Array, y: Array) -> None:
        """Convert the output gradient to the pre-activation gradient, in place."""
        if self.has_relu:
            self.ops.relu_backward(dy, y, dy)
        elif self.activation:
            self.ops.act_backward(dy, z, y, dy, self.activation)

    def _input_gradient(
        self, dy: Array, weight: Array, rows: Array, before: Activated | None
    ) -> Array:
        """Return the input gradient, fused with the backward of the previous activation."""
        dx = self.workspace.passing("dx", rows.shape, rows.dtype)
        if before is not None:
            before.is_passed = self.ops.matmul_back(dy, weight.T, dx, before.kind, before.kept)
        if before is None or not before.is_passed:
            self.ops.matmul(dy, weight.T, dx)
        return dx

    def _parameter_gradients(
        self, rows: Array, weight: Array, dy: Array, aligned_dy: Array
    ) -> None:
        """Write the parameter gradients; `aligned_dy` is `dy` aligned for matmuls."""
        dbias = self.gradient("bias") if self.bias else None
        if self.tied is None:
            self.ops.dense_backward(rows, weight, aligned_dy, self.gradient("weight"), dbias, None)
            return
        table = self.parameters.tied_gradient(self.table)
        self.ops.matmul(aligned_dy.T, rows, table, accumulate=True)
        if dbias is not None:
            self.ops.column_sums(self.ops.xp.ascontiguousarray(dy), dbias)
