"""Activation functions, softmax and dropout as layers."""

from __future__ import annotations

from mpidl.backend import Array
from mpidl.backend.contract.basic import ACTIVATIONS, Nonlinearity
from mpidl.errors import ConfigError, nearest
from mpidl.nn.layer import Backward, Layer, ShapePreserving

WHOLES = "", "channels", "samples"
STREAMS = 1 << 16  # random streams per layer: one for each micro-batch of a step


def check_activation(name: str) -> None:
    """Check that there is a kernel for an activation function.

    Raises:
        ConfigError: The name is unknown.
    """
    if name not in ACTIVATIONS:
        raise ConfigError(f"unknown activation {name!r}", remedy=nearest(name, ACTIVATIONS))


class Activation(ShapePreserving):
    """An elementwise activation function, y = act(x).

    Args:
        name: "relu", "gelu", "gelu_tanh", "silu", "tanh", "sigmoid", "hard_sigmoid" or
            "hard_swish".

    Attributes:
        feeds_dense: Whether a `Dense` layer is the only consumer of the output.
    """

    kind = "activation"
    capturable = True
    recordable = True

    def __init__(self, name: str) -> None:
        check_activation(name)
        super().__init__()
        self.function = name
        self.feeds_dense = False

    def _renamed_arguments(self) -> dict[str, object]:
        return {"name": self.function}

    @property
    def fusable_function(self) -> Nonlinearity:  # type: ignore[override]
        return Nonlinearity(self.function)

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        activations = self.runtime.activations
        fused = activations.activated_before(x)
        if fused is not None and fused.kind == self.function == "relu":
            y = x  # the preceding matmul has already applied the ReLU
        else:
            y, fused = self.workspace.get("y", x.shape, x.dtype), None
            self.ops.act_forward(x, y, self.function)
            if train and self.feeds_dense and self.function in self.ops.fused_gradients:
                # Only a matmul can produce the mask that a fused ReLU backward needs.
                rows = x.reshape(-1, x.shape[-1])
                fused = (
                    None
                    if self.function == "relu"
                    else activations.offer_fusion(y, self.function, rows)
                )

        def backward(dy: Array) -> Array:
            if fused is None or not fused.is_passed:
                self.ops.act_backward(dy, x, y, dy, self.function)
            return dy

        return y, backward


class ReLU(Activation):
    """The rectified linear unit, y = max(x, 0)."""

    kind = "relu"
    recordable = True

    def __init__(self) -> None:
        super().__init__("relu")


class Softmax(ShapePreserving):
    """Softmax over the last axis.

    Args:
        log: Compute the logarithm of the softmax.
    """

    kind = "softmax"
    capturable = True
    recordable = True

    def __init__(self, *, log: bool = False) -> None:
        super().__init__()
        self.log = log

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        rows = x.reshape(-1, x.shape[-1])
        y = self.workspace.get("y", rows.shape, x.dtype)
        self.ops.softmax_forward(rows, y, log=self.log)

        def backward(dy: Array) -> Array:
            dy = dy.reshape(rows.shape)
            self.ops.softmax_backward(dy, y, dy, log=self.log)
            return dy.reshape(x.shape)

        return y.reshape(x.shape), backward


class Dropout(ShapePreserving):
    """Dropout (Srivastava et al., 2014).

    In training, y = x / (1 - rate) with probability 1 - rate, else 0; otherwise y = x. Masks are a
    function of (seed, step, micro-batch, layer), recomputed instead of stored, and the same on any
    number of ranks that divides the number of micro-batches.

    Args:
        rate: Probability of dropping an element, in [0, 1).
        whole: The unit that is dropped: "channels" (spatial dropout, Tompson et al., 2015),
            "samples" (stochastic depth, Huang et al., 2016), or "" for single elements.

    Raises:
        ConfigError: `rate` or `whole` is invalid.
    """

    kind = "dropout"
    capturable = True
    recordable = True

    def __init__(self, rate: float = 0.1, *, whole: str = "") -> None:
        if not 0 <= rate < 1:
            raise ConfigError(
                f"the dropout rate must be in [0, 1), got {rate}", remedy="choose a valid rate"
            )
        if whole not in WHOLES:
            raise ConfigError(
                f"unknown dropout unit whole={whole!r}", remedy=nearest(whole, WHOLES)
            )
        super().__init__()
        self.recordable = type(self).recordable and not whole
        self.rate = rate
        self.whole = whole

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        if not (train or self.runtime._is_sampling) or self.rate == 0:
            return x, lambda dy: dy
        y = self.workspace.get("y", x.shape, x.dtype)
        self._drop(x, y)

        def backward(dy: Array) -> Array:
            self._drop(dy, dy)
            return dy

        return y, backward

    def _drop(self, x: Array, out: Array) -> None:
        key = self.runtime.rng_key(self.ops)
        if not self.whole:
            self.ops.dropout(x, out, 1 - self.rate, key, self.number * STREAMS)
            return
        last = x.shape[-1] if self.whole == "channels" else 1
        mask = self.workspace.get("mask", (len(x), *(1,) * (x.ndim - 2), last), x.dtype)
        mask[...] = 1
        self.ops.dropout(mask, mask, 1 - self.rate, key, self.number * STREAMS)
        self.ops.xp.multiply(x, mask, out=out)


class Clip(ShapePreserving):
    """Elementwise clamping, y = min(max(x, low), high). The defaults give ReLU6.

    Args:
        low: The smallest output.
        high: The largest output.
    """

    kind = "clip"
    capturable = True

    def __init__(self, low: float = 0.0, high: float = 6.0) -> None:
        super().__init__()
        self.low = low
        self.high = high

    @property
    def fusable_function(self) -> Nonlinearity:  # type: ignore[override]
        return Nonlinearity(low=self.low, high=self.high)

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        return run_ramp(self, x, Nonlinearity(low=self.low, high=self.high))


def run_ramp(layer: Layer, x: Array, ramp: Nonlinearity) -> tuple[Array, Backward]:
    """Run the forward pass of a layer that is a clipped or leaky ReLU."""
    y = layer.workspace.get("y", x.shape, x.dtype)
    layer.ops.ramp_forward(x, y, ramp)

    def backward(dy: Array) -> Array:
        dy = dy.reshape(x.shape)
        layer.ops.ramp_backward(dy, x, ramp)
        return dy

    return y, backward
