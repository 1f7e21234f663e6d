"""Fully connected layer."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

from mpidl.backend import Array, Ops
from mpidl.errors import ConfigError
from mpidl.nn.layer import Activated, Backward, Layer, Runtime, Shape
from mpidl.nn.layers.activation import check_activation
from mpidl.nn.parameters import FlatParameters
from mpidl.nn.specs import ParameterSpec

if TYPE_CHECKING:
    from mpidl.nn.layers.embedding import Embedding


class Dense(Layer):
    """y (..., units) = act(x (..., inputs) @ weight (inputs, units) + bias (units)).

    Args:
        units: Number of outputs.
        relu: Short for activation="relu".
        activation: Activation function, a key of `mpidl.backend.contract.basic.ACTIVATIONS`.
        bias: Whether to add a bias.
        init: Weight initializer, a key of `mpidl.nn.specs.INITIALIZERS`; by default he_normal
            with a ReLU, else lecun_normal.
        tied: An embedding before this layer whose weight is used here too, transposed: an output
            for each token (Press and Wolf, 2017).

    Attributes:
        feeds_dense: Whether its output goes to a dense layer and nowhere else; set by
            `mpidl.nn.layers.containers`, as the next.
        rectifies: Whether a ReLU follows, and then a dense layer: the product applies that ReLU
            where the backend has such products, which then changes nothing any more.

    Raises:
        ConfigError: There are not as many outputs as embeddings.
    """

    kind = "dense"
    capturable = True
    recordable = True
    defers_gradients = True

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
                f"a dense layer of {units} outputs is tied to an embedding of {tied.rows} tokens",
                remedy="give it as many outputs as there are tokens",
            )
        if relu:
            activation = "relu"
        if activation is not None:
            check_activation(activation)
        self.units = units
        self.bias = bias
        self.init = init
        self.tied = tied
        # The kernel that adds the bias also applies a ReLU, so that no second array is kept for the
        # backward pass. Without a bias there is no such kernel.
        self.has_relu = activation == "relu" and bias
        self.activation = None if self.has_relu else activation
        self.feeds_dense = self.rectifies = False

    def output_shape(self, shape: Shape) -> Shape:
        if len(shape) in (0, 3):  # an image was most likely meant to be flattened
            raise self.shape_error(
                shape,
                "a dense layer needs vectors (put a flatten layer before it) or sequences of them",
            )
        if self.tied is not None and shape[-1] != self.tied.width:
            raise self.shape_error(shape, f"{self.tied.name} has vectors of {self.tied.width}")
        return (*shape[:-1], self.units)

    def declare(self, shape: Shape) -> list[ParameterSpec]:
        init = self.init or ("he_normal" if self.has_relu else "lecun_normal")
        weight = ParameterSpec("weight", (shape[-1], self.units), init, fan_in=shape[-1])
        if self.tied is not None:
            weight = ParameterSpec(self.table, (self.units, shape[-1]), tied=True)
        return [weight, ParameterSpec("bias", (self.units,))] if self.bias else [weight]

    @property
    def is_linear(self) -> bool:
        """Whether it adds a bias and applies no activation."""
        return self.bias and not self.has_relu and self.activation is None

    @property
    def table(self) -> str:
        """Name of the embedding's weight in the model, where this layer is tied to one."""
        return "" if self.tied is None else f"{self.tied.name}.weight"

    def value(self, name: str) -> Array:
        if name == "weight" and self.tied is not None:
            return self.parameters.tied_value(self.table).T
        return super().value(name)

    def bind(self, ops: Ops, parameters: FlatParameters, runtime: Runtime) -> None:
        super().bind(ops, parameters, runtime)
        self.is_frozen &= self.tied is None  # else it also has a part in the gradient of the table
        if getattr(self.tied, "runtime", runtime) is not runtime:
            raise ConfigError(
                "it is tied to an embedding of another model",
                where=f"layer {self.name}",
                remedy="tie it to one of the same model",
            )

    def flops(self, shape: Shape) -> float:
        return 2.0 * math.prod(shape) * self.units

    def activation_elements(self, shape: Shape) -> int:
        return math.prod(self.output_shape(shape)) * (2 if self.activation else 1)

    def _lends(self, *, train: bool) -> str:
        """The activation through which the next product may take its gradient; empty: none."""
        kind = "relu" if self.has_relu or self.rectifies else self.activation or ""
        is_read = self.feeds_dense or self.rectifies
        is_last = self.runtime.activations.until == self.name
        return (
            kind if train and is_read and not is_last and kind in self.ops.fused_gradients else ""
        )

    def _compute(self, rows: Array, z: Array, lends: str) -> tuple[Array, Any]:
        """The output for rows; `z` becomes what the activation is applied to.

        Also what the product of the next layer takes of the activation `lends`; see `Activated`.
        """
        weight, bias = self.value("weight"), self.addend("bias") if self.bias else None
        if lends == "relu" and bias is not None:
            return z, self.ops.dense_rectified(rows, weight, bias, z, self.workspace.get)
        if not self.activation:
            self.ops.dense_forward(rows, weight, bias, z, relu=self.has_relu)
            return z, None
        y = self.workspace.get("y", z.shape, z.dtype)
        if self.activation in self.ops.fused_activations:
            self.ops.dense_activated(rows, weight, bias, z, y, self.activation)
        else:
            self.ops.dense_forward(rows, weight, bias, z, relu=False)
            self.ops.act_forward(z, y, self.activation)
        return y, z if lends not in ("", "relu") else None

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        rows = x.reshape(-1, x.shape[-1])
        z = self.workspace.get("z", (rows.shape[0], self.units), x.dtype)
        before, lends = self.runtime.activations.activated_before(x), self._lends(train=train)
        y, kept = self._compute(rows, z, lends)
        output = y.reshape(*x.shape[:-1], self.units)
        lent = None if kept is None else self.runtime.activations.lend(output, lends, kept)

        def backward(dy: Array) -> Array | None:
            dy = dy.reshape(z.shape)
            if lent is None or not lent.is_passed:
                self._pass_activation(dy, z, y)
            weight, factor = self.value("weight"), self.ops.align_rows(dy, rows.shape[1])
            dx = None
            if self.needs_input_gradient:
                dx = self._input_gradient(factor, weight, rows, before).reshape(x.shape)
            self.compute_gradients(lambda: self._parameter_gradients(rows, weight, dy, factor))
            return dx

        return output, backward

    def _pass_activation(self, dy: Array, z: Array, y: Array) -> None:
        """Turn the gradient of the output into that of z, in place."""
        if self.has_relu:
            self.ops.relu_backward(dy, y, dy)
        elif self.activation:
            self.ops.act_backward(dy, z, y, dy, self.activation)

    def _input_gradient(
        self, dy: Array, weight: Array, rows: Array, before: Activated | None
    ) -> Array:
        """The gradient of rows, or of what the activation `before` them was applied to."""
        dx = self.workspace.passing("dx", rows.shape, rows.dtype)
        if before is not None:
            before.is_passed = self.ops.matmul_back(dy, weight.T, dx, before.kind, before.kept)
        if before is None or not before.is_passed:
            self.ops.matmul(dy, weight.T, dx)
        return dx

    def _parameter_gradients(self, rows: Array, weight: Array, dy: Array, factor: Array) -> None:
        """`factor` is dy, in memory that suits products."""
        dbias = self.gradient("bias") if self.bias else None
        if self.tied is None:
            self.ops.dense_backward(rows, weight, factor, self.gradient("weight"), dbias, None)
            return
        table = self.parameters.tied_gradient(self.table)
        self.ops.matmul(factor.T, rows, table, accumulate=True)
        if dbias is not None:
            self.ops.column_sums(dy, dbias)
