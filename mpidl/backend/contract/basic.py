"""Element-wise, dense and loss operations, and the base class of all backend operations."""

from __future__ import annotations

import math
import operator
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple, Self

import numpy as np
from numpy.typing import DTypeLike, NDArray

from mpidl.backend.array import Array
from mpidl.backend.kernels import codes


def accumulator(dtype: DTypeLike) -> np.dtype[Any]:
    """Return the dtype for sums and statistics of `dtype`: float32 if it is 16-bit, else itself."""
    given = np.dtype(dtype)
    return np.dtype(np.float32) if given.itemsize == 2 else given


class Launcher(ABC):
    """Base class of backends that runs a kernel, given its name in `mpidl.backend.table`.

    Attributes:
        xp: The numpy or cupy module.
        half_types: The 16-bit dtypes supported for activations and weight copies.
        largest_head: Maximum attention head dimension, or 0 for no limit.
    """

    xp: Any
    half_types: tuple[np.dtype[Any], ...] = ()
    largest_head = 0
    # Whether residual additions are fused into the kernels of neighboring layers, and logits are
    # padded for the matmuls and overwritten by their gradient
    fuses_glue = False

    def _use_device(self) -> None:
        """Make this backend's GPU current in the calling thread."""

    def _test_kernels(self, families: Iterable[str], dtype: DTypeLike) -> None:
        """Run the GPU self-test of the kernel families that this backend has not used yet."""

    @abstractmethod
    def launch(self, name: str, *args: Any) -> None:
        """Run a kernel.

        Args:
            name: A key of `mpidl.backend.table.KERNELS`.
            args: The kernel's arguments, in the order of its signature.

        Raises:
            BackendError: An argument does not match the signature.
        """

    def include(self, function: Callable[..., None], *arguments: Any) -> None:
        """Call a Python function, and record the call for replay if `Ops.record` is active.

        Args:
            function: Function that reads or modifies arrays of this backend.
            arguments: Its arguments, which are reused in every replay.
        """
        function(*arguments)


ACTIVATIONS = codes("ACT")


class Nonlinearity(NamedTuple):
    """An element-wise activation function.

    Attributes:
        name: A key of `ACTIVATIONS`. For "relu", the other attributes define a ramp: a ReLU that
            may be clipped or leaky.
        low: The ramp is the identity between `low` and `high`.
        high: Above this input, the ramp is constant.
        leak: The slope of the ramp below `low`, as in a leaky ReLU.
    """

    name: str = "relu"
    low: float = 0.0
    high: float = math.inf
    leak: float = 0.0

    @property
    def arguments(self) -> tuple[int, float, float, float]:
        """The arguments that describe this activation to C kernels: code, low, high and leak."""
        return ACTIVATIONS[self.name], float(self.low), float(self.high), float(self.leak)


class PointwiseOps(Launcher):
    """Bias, activations, dropout, softmax, input scaling."""

    def add(self, a: Array, b: Array, out: Array, *, relu: bool) -> None:
        """Compute out = act(a + b), with broadcasting; out may be a or b."""
        self.include(self._add_arrays, a, b, out)
        if relu:
            self.relu_forward(out, out)

    def _add_arrays(self, a: Array, b: Array, out: Array) -> None:
        self.xp.add(a, b, out=out)

    def assign(self, out: Array, source: Array | float) -> None:
        """Compute out[...] = source, as a call that `Ops.record` can replay."""
        self.include(operator.setitem, out, ..., source)

    def copy_rows(self, x: Array, out: Array, addend: Array | None = None) -> None:
        """Compute out = x, or out = addend + x. x and out may be slices along their last axis.

        Args:
            addend: Contiguous, of the shape of x. It may be `out`.
        """
        if addend is None:
            out[...] = x
        else:
            self.xp.add(addend, x, out=out)

    def convert(self, x: Array, out: Array) -> None:
        """Copy x to `out`, which has the same shape and another floating-point dtype."""
        out[...] = x

    def bias_act(self, y: Array, bias: Array, *, relu: bool) -> None:
        """Compute y (rows, cols) = act(y + bias (cols)), in place."""
        self.launch("bias_act", y, bias, *y.shape, int(relu))

    def relu_forward(self, x: Array, out: Array) -> None:
        """Compute out = max(x, 0), propagating NaN. out may be x."""
        self.launch("relu_forward", x, out, x.size)

    def relu_backward(self, dy: Array, y: Array, out: Array) -> None:
        """Compute out = dy where y > 0, else 0. out may be dy."""
        self.launch("relu_backward", dy, y, out, y.size)

    def column_sums(self, x: Array, out: Array) -> None:
        """Compute out (cols) = sum of x (rows, cols) over its rows."""
        self.launch("column_sums", x, out, *x.shape)

    def sum_into(self, x: Array, out: Array, scale: float = 1.0) -> None:
        """Compute out = sum of x * scale, summed in float64, without waiting for the device.

        Args:
            x: Any shape and number of elements, float32, float64 or uint8.
            out: One element, float32 or float64; may be a view into a larger array.
            scale: Factor of the sum.
        """
        out[...] = x.sum(dtype=np.float64) * scale

    def scale_u8(self, x: Array, out: Array, scale: float, shift: float) -> None:
        """Compute out (floating, same shape) = x (uint8) * scale + shift."""
        self.launch("scale_u8", x, out, x.size, scale, shift)

    def scale_float(self, x: Array, out: Array, scale: float, shift: float) -> None:
        """Compute out = x * scale + shift for floating-point x. scale must not be 0.

        Evaluated as (x + shift / scale) * scale, which preserves precision if x is far from 0.
        """
        exact = np.result_type(x.dtype, np.float32).type
        buffer = out if out.dtype.itemsize > 2 else None  # x may overflow float16
        centered = self.xp.add(x, exact(shift / scale), out=buffer, casting="same_kind")
        self.xp.multiply(centered, centered.dtype.type(scale), out=out, casting="same_kind")

    def act_forward(self, x: Array, out: Array, kind: str) -> None:
        """Compute out = act(x).

        Args:
            x: Any shape.
            out: Same shape; may be x.
            kind: A key of ACTIVATIONS (GELU: Hendrycks and Gimpel, 2016; SiLU: Elfwing et al.,
                2018).
        """
        self.launch("act_forward", x, out, x.size, ACTIVATIONS[kind])

    def act_backward(self, dy: Array, x: Array, y: Array, out: Array, kind: str) -> None:
        """Compute out = dy * act'(x), from input x and output y = act(x). out may be dy."""
        self.launch("act_backward", dy, x, y, out, x.size, ACTIVATIONS[kind])

    def ramp_forward(self, x: Array, out: Array, ramp: Nonlinearity) -> None:
        """Apply the clipped or leaky ReLU `ramp` to x, and write to `out`, which must not be x."""
        xp = self.xp
        xp.clip(x, ramp.low, ramp.high, out=out)
        if ramp.leak:
            xp.add(out, xp.minimum(x - ramp.low, 0) * ramp.leak, out=out)

    def ramp_backward(self, dy: Array, x: Array, ramp: Nonlinearity) -> None:
        """Multiply dy in place by the derivative of `ramp_forward` at x."""
        xp = self.xp
        above = xp.greater(x, ramp.low)
        if ramp.leak:
            dy[...] = xp.where(above, dy, dy * ramp.leak)
        inside = xp.less(x, ramp.high)
        xp.multiply(dy, inside if ramp.leak else xp.logical_and(above, inside), out=dy)

    def dropout(self, x: Array, out: Array, keep: float, drawn: Array, stream: int) -> None:
        """Compute out = x / keep with probability `keep`, else 0 (Srivastava et al., 2014).

        For the backward pass, call this method again with the gradient as x. The mask is generated
        by Philox4x32-10 (Salmon et al., 2011) and depends only on the element index, `drawn` and
        `stream`.

        Args:
            drawn: (3,) int64: the seed, the step number, and an offset that is added to `stream`.
            stream: Random stream id, different for each layer of a model.
        """
        self.launch("dropout", x, out, x.size, keep, drawn, stream)

    def softmax_forward(self, x: Array, out: Array, *, log: bool = False) -> None:
        """Compute out = softmax of the rows of x (rows, cols), or its logarithm. out may be x."""
        self.launch("softmax_forward", x, out, *x.shape, int(log))

    def softmax_backward(self, dy: Array, y: Array, out: Array, *, log: bool = False) -> None:
        """Compute the input gradient of `softmax_forward` from its output y. out may be dy."""
        self.launch("softmax_backward", dy, y, out, *y.shape, int(log))


Space = Callable[[str, tuple[int, ...], DTypeLike], Array]
LinearMap = Callable[[Array, Array], None]


class DenseOps(PointwiseOps):
    """Matmuls and dense layers.

    Attributes:
        fused_activations: Activations that `dense_activated` fuses into the matmul.
        fused_gradients: Activations whose backward pass can be fused into the matmul by
            `matmul_back`.
        factor_types: 16-bit dtypes to which matmul operands can be rounded while activations and
            parameters stay float32; see `rounding`.
        matrix_modes: Fourier transforms that keep at most this many modes per axis are computed as
            matmuls (`mpidl.backend.waves`). 0 disables this.
    """

    fused_activations: tuple[str, ...] = ()
    fused_gradients: tuple[str, ...] = ()
    factor_types: tuple[np.dtype[Any], ...] = ()
    matrix_modes: int = 0

    def rounding(self, dtype: DTypeLike) -> Self:
        """Return a copy of this backend that rounds float32 matmul operands to `dtype`.

        Args:
            dtype: One of `factor_types`.
        """
        raise NotImplementedError

    @abstractmethod
    def matmul(
        self,
        a: Array,
        b: Array,
        out: Array,
        bias: Array | None = None,
        *,
        relu: bool = False,
        accumulate: bool = False,
    ) -> None:
        """Compute out = act(a @ b + bias), or out += a @ b.

        Args:
            a: (m, k). a, b and out may be views with any strides.
            b: (k, n).
            out: (m, n), overwritten.
            bias: (n,), in the dtype of `out` or its accumulation dtype.
            relu: Apply a ReLU to the result.
            accumulate: Add to `out`. Cannot be combined with a bias or ReLU.

        Raises:
            BackendError: The shapes do not match.
        """

    def matmul_add(self, a: Array, b: Array, bias: Array | None, addend: Array, out: Array) -> None:
        """Compute out = a @ b + bias + addend. `addend` and `out` are distinct and contiguous."""
        self.matmul(a, b, out, bias)
        self.add(out, addend, out, relu=False)

    def matmul_each(
        self, a: Array, b: Array, out: Array, *, accumulate: bool = False, subtract: bool = False
    ) -> None:
        """Compute the batched matmul out[i] = a[i] @ b[i] in full precision.

        Args:
            a: (s, m, k), or (m, k) to broadcast. The arrays may be views with any strides. They
                are float32 or float64, and on a GPU also 16-bit.
            b: (s, k, n), or (k, n) to broadcast.
            out: (s, m, n).
            accumulate: Add to `out`.
            subtract: Subtract from `out`.
        """
        self.include(self._multiply_stacks, a, b, out, accumulate, subtract)

    def _multiply_stacks(
        self, a: Array, b: Array, out: Array, accumulate: bool, subtract: bool
    ) -> None:
        product = self.xp.matmul(a, b)
        if subtract:
            out -= product
        elif accumulate:
            out += product
        else:
            out[...] = product

    def prepare_linear_map(self, matrix: NDArray[Any], dtype: DTypeLike) -> LinearMap:
        """Return a function that multiplies a constant matrix (m, k) with each matrix of a batch.

        `matrix` is a host array. The function takes x (s, k, n) and out (s, m, n), and computes
        out[i] = matrix @ x[i].
        """
        weights = self.xp.asarray(matrix).astype(dtype)
        return lambda x, out: self.matmul_each(weights, x, out)

    def dense_forward(self, x: Array, w: Array, b: Array | None, out: Array, *, relu: bool) -> None:
        """Compute out (n, o) = act(x (n, i) @ w (i, o) + b (o))."""
        self.matmul(x, w, out, b, relu=relu)

    def dense_activated(
        self, x: Array, w: Array, b: Array | None, z: Array, out: Array, kind: str
    ) -> None:
        """Compute z (n, o) = x (n, i) @ w (i, o) + b (o) and out = act(z).

        Args:
            z: Output: the pre-activation, saved for the backward pass.
            kind: A key of `ACTIVATIONS`.
        """
        self.dense_forward(x, w, b, z, relu=False)
        self.act_forward(z, out, kind)

    def dense_rectified(self, x: Array, w: Array, b: Array | None, out: Array, space: Space) -> Any:
        """Run `dense_forward` with a ReLU, and save the ReLU mask if the backend can reuse it.

        Args:
            space: Workspace allocator, called with a name, shape and dtype.

        Returns:
            The mask for `matmul_back`, or None if the backend cannot fuse the ReLU's backward.
        """
        self.dense_forward(x, w, b, out, relu=True)
        return None

    def matmul_back(self, a: Array, b: Array, out: Array, kind: str, kept: Array) -> bool:
        """Compute out = (a @ b) * act'(z), fusing the activation's backward into the matmul.

        Args:
            a: (m, k).
            b: (k, n).
            out: (m, n).
            kind: One of `fused_gradients`.
            kept: The pre-activation z (m, n), or for a ReLU the mask from `dense_rectified`.

        Returns:
            False, without computing `out`, if the backend has no such fused matmul.
        """
        return False

    def align_rows(self, matrix: Array, others: int) -> Array:
        """Return `matrix`, or a copy with padded rows if that makes matmuls much faster.

        Args:
            matrix: (m, n) operand of several matmuls.
            others: The third dimension of these matmuls, which is not a dimension of `matrix`: p in
                (m, n) @ (n, p).
        """
        return matrix

    def padded_length(self, cols: int, dtype: DTypeLike) -> int:
        """Return the row stride, at least `cols`, at which matmuls with a wide matrix are fast."""
        return cols

    def dense_backward(
        self, x: Array, w: Array, dy: Array, dw: Array, db: Array | None, dx: Array | None
    ) -> None:
        """Compute the gradients of a dense layer without its activation.

        Args:
            x: (n, i), the input.
            w: (i, o).
            dy: (n, o), gradient of the output.
            dw: Overwritten with x.T @ dy.
            db: Overwritten with the column sums of dy, unless None.
            dx: Overwritten with dy @ w.T, unless None.
        """
        self.matmul(x.T, dy, dw)
        if db is not None:
            self.column_sums(dy, db)
        if dx is not None:
            self.matmul(dy, w.T, dx)


PAIR_LOSSES = codes("LOSS")


class LossOps(Launcher):
    """Classification and regression losses, each fused with its gradient."""

    def softmax_cross_entropy(
        self,
        logits: Array,
        labels: Array,
        loss: Array,
        dlogits: Array,
        hit: Array,
        scale: float,
        smoothing: float = 0.0,
    ) -> None:
        """Compute softmax cross-entropy, its gradient and top-1 hits in one kernel.

        Args:
            logits: (n, c).
            labels: (n,) int64. Rows with a negative label are ignored.
            loss: (n,), -sum of target * log softmax(logits), where target is 1 - smoothing at the
                label, and smoothing / c everywhere (Szegedy et al., 2016).
            dlogits: (n, c), the gradient * scale.
            hit: (n,) uint8, 1 if the argmax of the logits is the label.
            scale: Factor of the gradient.
            smoothing: Label smoothing.

        Raises:
            BackendError: A label is not less than c. A GPU raises it in a later `to_host` or
                `synchronize`.
        """
        arrays = (logits, labels, loss, dlogits, hit)
        self.launch("softmax_cross_entropy", *arrays, *logits.shape, scale, smoothing)

    def softmax_cross_entropy_shares(
        self,
        logits: Array,
        shares: Array,
        loss: Array,
        dlogits: Array,
        hit: Array,
        scale: float,
        smoothing: float = 0.0,
    ) -> None:
        """Compute `softmax_cross_entropy` with soft targets.

        Args:
            logits: (n, c).
            shares: (n, c) non-negative soft targets. The sum of a row of targets is the weight of
                that row's loss.
            loss: (n,).
            dlogits: (n, c), the gradient * scale.
            hit: (n,) uint8, 1 if logits and targets have the same argmax.
            scale: Factor of the gradient.
            smoothing: Label smoothing.
        """
        arrays = (logits, shares, loss, dlogits, hit)
        self.launch("softmax_cross_entropy_shares", *arrays, *logits.shape, scale, smoothing)

    def pair_loss(
        self,
        x: Array,
        target: Array,
        loss: Array,
        dx: Array,
        *,
        kind: str,
        scale: float,
        delta: float = 1.0,
    ) -> None:
        """Compute a loss between each row of x and of target, and its gradient.

        Args:
            x: (rows, cols).
            target: (rows, cols).
            loss: (rows,), the sum over the columns.
            dx: (rows, cols), the gradient * scale.
            kind: "mse", "mae", "huber" (Huber, 1964), "bce" (binary cross-entropy with logits) or
                "relative_l2" (|x - t| / |t| per row; Li et al., 2021).
            scale: Factor of the gradient.
            delta: The Huber threshold. For "relative_l2", rows with |t| <= delta use the absolute
                error |x - t|.
        """
        kind_code = PAIR_LOSSES[kind]
        self.launch("pair_loss", x, target, loss, dx, *x.shape, scale, kind_code, delta)
