"""Losses, fused with their gradients."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, Self

import numpy as np
from numpy.typing import DTypeLike

from mpidl.backend.array import Array
from mpidl.backend.kernels import codes


def accumulator(dtype: DTypeLike) -> np.dtype[Any]:
    """The dtype in which numbers of `dtype` are summed, and in which their statistics are kept."""
    given = np.dtype(dtype)
    return np.dtype(np.float32) if given.itemsize == 2 else given


class Launcher(ABC):
    """Runs kernels of the table by name on arrays of one backend.

    Attributes:
        xp: numpy or cupy.
        half_types: 16-bit dtypes that activations and copies of the weights may have.
        largest_head: Elements of an attention head, at most; 0: any number.
    """

    xp: Any
    half_types: tuple[np.dtype[Any], ...] = ()
    largest_head = 0

    @abstractmethod
    def launch(self, name: str, *args: Any) -> None:
        """Run a kernel.

        Args:
            name: A key of `mpidl.backend.table.KERNELS`.
            args: Its arguments, in the order of the table.

        Raises:
            BackendError: An argument does not fit the table.
        """

    def include(self, function: Callable[..., None], *arguments: Any) -> None:
        """Call a function that is no kernel: where work is recorded, it belongs to that.

        Args:
            function: Works on arrays of the backend, or looks at them.
            arguments: The same in every repetition.
        """
        function(*arguments)


ACTIVATIONS = codes("ACT")


class PointwiseOps(Launcher):
    """Bias, activations, dropout, softmax, input scaling."""

    def add(self, a: Array, b: Array, out: Array, *, relu: bool) -> None:
        """out = act(a + b), all of one shape; out may be a or b."""
        self.xp.add(a, b, out=out)
        if relu:
            self.relu_forward(out, out)

    def bias_act(self, y: Array, bias: Array, *, relu: bool) -> None:
        """y (rows, cols) = act(y + bias (cols)), in place."""
        self.launch("bias_act", y, bias, *y.shape, int(relu))

    def relu_forward(self, x: Array, out: Array) -> None:
        """out = max(x, 0); a NaN stays a NaN. out may be x."""
        self.launch("relu_forward", x, out, x.size)

    def relu_backward(self, dy: Array, y: Array, out: Array) -> None:
        """out = dy where y > 0, else 0. out may be dy."""
        self.launch("relu_backward", dy, y, out, y.size)

    def column_sums(self, x: Array, out: Array) -> None:
        """out (cols) = sum of x (rows, cols) over its rows."""
        self.launch("column_sums", x, out, *x.shape)

    def sum_into(self, x: Array, out: Array, scale: float = 1.0) -> None:
        """out = sum of x * scale, summed in float64, without waiting for the device.

        Args:
            x: Any shape and number of elements, float32, float64 or uint8.
            out: One element, float32 or float64; may be a view into a larger array.
            scale: Factor of the sum.
        """
        out[...] = x.sum(dtype=np.float64) * scale

    def scale_u8(self, x: Array, out: Array, scale: float, shift: float) -> None:
        """out (floating, same shape) = x (uint8) * scale + shift."""
        self.launch("scale_u8", x, out, x.size, scale, shift)

    def scale_float(self, x: Array, out: Array, scale: float, shift: float) -> None:
        """out = x * scale + shift, for inputs that are floating already; scale is not 0.

        Computed as (x + shift / scale) * scale, which keeps the digits of x far from 0.
        """
        exact = np.result_type(x.dtype, np.float32).type
        held = out if out.dtype.itemsize > 2 else None  # x may be beyond float16
        centered = self.xp.add(x, exact(shift / scale), out=held, casting="same_kind")
        self.xp.multiply(centered, centered.dtype.type(scale), out=out, casting="same_kind")

    def act_forward(self, x: Array, out: Array, kind: str) -> None:
        """out = act(x).

        Args:
            x: Any shape.
            out: Same shape; may be x.
            kind: A key of ACTIVATIONS (GELU: Hendrycks and Gimpel, 2016; SiLU: Elfwing et al.,
                2018).
        """
        self.launch("act_forward", x, out, x.size, ACTIVATIONS[kind])

    def act_backward(self, dy: Array, x: Array, y: Array, out: Array, kind: str) -> None:
        """out = dy * act'(x), from input x and output y = act(x). out may be dy."""
        self.launch("act_backward", dy, x, y, out, x.size, ACTIVATIONS[kind])

    def dropout(self, x: Array, out: Array, keep: float, drawn: Array, stream: int) -> None:
        """out = x / keep with probability `keep`, else 0 (Srivastava et al., 2014).

        Gradients go the same way. The mask is a function of (element, seed, step, stream + part)
        alone, by Philox4x32-10 (Salmon et al., 2011).

        Args:
            x: Any shape.
            out: Same shape.
            keep: Probability to keep an element.
            drawn: (3,) int64: seed, step, part.
            stream: Tells the layers of a model apart.
        """
        self.launch("dropout", x, out, x.size, keep, drawn, stream)

    def softmax_forward(self, x: Array, out: Array, *, log: bool = False) -> None:
        """out = softmax of the rows of x (rows, cols), or its logarithm. out may be x."""
        self.launch("softmax_forward", x, out, *x.shape, int(log))

    def softmax_backward(self, dy: Array, y: Array, out: Array, *, log: bool = False) -> None:
        """out = gradient of the input of softmax_forward, from its output y. out may be dy."""
        self.launch("softmax_backward", dy, y, out, *y.shape, int(log))


Space = Callable[[str, tuple[int, ...], DTypeLike], Array]


class DenseOps(PointwiseOps):
    """Matrix products and what layers make of them.

    Attributes:
        fused_activations: Kinds of `ACTIVATIONS` that `dense_activated` applies in the same pass as
            the product.
        fused_gradients: Those whose gradient `matmul_back` applies.
        factor_types: 16-bit dtypes to which products can round their factors, while activations and
            parameters stay float32, see `rounding`.
        matrix_modes: Fourier transforms that keep at most so many modes of an axis go by products
            with matrices (`mpidl.backend.waves`); 0: none.
    """

    fused_activations: tuple[str, ...] = ()
    fused_gradients: tuple[str, ...] = ()
    factor_types: tuple[np.dtype[Any], ...] = ()
    matrix_modes: int = 0

    def rounding(self, dtype: DTypeLike) -> Self:
        """This backend, with products of float32 whose factors are rounded to `dtype`.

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
        """out = act(a @ b + bias), or out += a @ b.

        Args:
            a: (m, k), a view with any strides, as the next two.
            b: (k, n).
            out: (m, n), overwritten.
            bias: (n,), in the dtype of `out` or in that of its sums.
            relu: ReLU behind it.
            accumulate: Add to `out`; without a bias and ReLU.

        Raises:
            BackendError: The shapes do not fit.
        """

    def matmul_each(
        self, a: Array, b: Array, out: Array, *, accumulate: bool = False, subtract: bool = False
    ) -> None:
        """out[i] = a[i] @ b[i] for stacks of matrices; factors are not rounded.

        Args:
            a: (s, m, k), or (m, k) for all products; float32 or float64, a view with any strides,
                as the next two.
            b: (s, k, n), or (k, n) for all products.
            out: (s, m, n).
            accumulate: Add to `out`.
            subtract: Subtract from `out`.
        """
        product = self.xp.matmul(a, b)
        if subtract:
            out -= product
        elif accumulate:
            out += product
        else:
            out[...] = product

    def dense_forward(self, x: Array, w: Array, b: Array | None, out: Array, *, relu: bool) -> None:
        """out (n, o) = act(x (n, i) @ w (i, o) + b (o))."""
        self.matmul(x, w, out, b, relu=relu)

    def dense_activated(
        self, x: Array, w: Array, b: Array | None, z: Array, out: Array, kind: str
    ) -> None:
        """out (n, o) = act(z), z (n, o) = x (n, i) @ w (i, o) + b (o).

        Args:
            x: See above, as the next four.
            w: See `x`.
            b: See `x`.
            z: Kept for the gradient of the activation.
            out: See `x`.
            kind: A key of `mpidl.backend.contract.basic.ACTIVATIONS`.
        """
        self.dense_forward(x, w, b, z, relu=False)
        self.act_forward(z, out, kind)

    def dense_rectified(self, x: Array, w: Array, b: Array | None, out: Array, space: Space) -> Any:
        """As `dense_forward` with a ReLU.

        Args:
            x: See `dense_forward`, as the next three.
            w: See `x`.
            b: See `x`.
            out: See `x`.
            space: Gives memory that stays for the pass: name, shape, dtype.

        Returns:
            What `matmul_back` takes of it; None where it cannot.
        """
        self.dense_forward(x, w, b, out, relu=True)
        return None

    def matmul_back(self, a: Array, b: Array, out: Array, kind: str, kept: Array) -> bool:
        """out = (a @ b) * act'(z): the gradient of z, in the pass that writes the product.

        Args:
            a: (m, k).
            b: (k, n).
            out: (m, n).
            kind: One of `fused_gradients`.
            kept: z (m, n); of a ReLU what `dense_rectified` returned.

        Returns:
            Whether it was done: False where there is no such product.
        """
        return False

    def align_rows(self, matrix: Array, others: int) -> Array:
        """The matrix, or a copy with longer rows where products with it are much faster so.

        Args:
            matrix: (m, n), which several products take.
            others: Size of their third axis.
        """
        return matrix

    def dense_backward(
        self, x: Array, w: Array, dy: Array, dw: Array, db: Array | None, dx: Array | None
    ) -> None:
        """Gradients of a dense layer without its activation; all overwritten.

        Args:
            x: (n, i), the input.
            w: (i, o).
            dy: (n, o), gradient of the output.
            dw: x.T @ dy.
            db: Column sums of dy; None: not wanted.
            dx: dy @ w.T; None: not wanted.
        """
        self.matmul(x.T, dy, dw)
        if db is not None:
            self.column_sums(dy, db)
        if dx is not None:
            self.matmul(dy, w.T, dx)


PAIR_LOSSES = codes("LOSS")


class LossOps(Launcher):
    """Losses of rows against labels, and between arrays of one shape."""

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
        """Softmax cross-entropy, its gradient and the correct predictions in one pass.

        Args:
            logits: (n, c).
            labels: (n,) int64; rows with a negative label count nothing.
            loss: (n,), -sum of target * log softmax(logits), where target is 1 - smoothing at the
                label, and smoothing / c everywhere (Szegedy et al., 2016).
            dlogits: (n, c), the gradient * scale.
            hit: (n,) uint8, 1 where the largest logit is that of the label.
            scale: Factor of the gradient.
            smoothing: Label smoothing.

        Raises:
            BackendError: A label has no class (on a CPU).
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
        """`softmax_cross_entropy` with a share of each class instead of one label.

        Args:
            logits: (n, c).
            shares: (n, c), at least 0; their sum is the weight of the row.
            loss: (n,).
            dlogits: (n, c), the gradient * scale.
            hit: (n,) uint8, 1 where the largest logit is that of the largest share.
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
        """A loss of each row of x against target, and its gradient.

        Args:
            x: (rows, cols).
            target: (rows, cols).
            loss: (rows,), the sum over the columns.
            dx: (rows, cols), the gradient * scale.
            kind: "mse" (x - t)^2; "mae" |x - t|; "huber" with threshold delta (Huber, 1964); "bce"
                binary cross-entropy of logits x; "relative_l2" the norm of the row of x - t by that
                of t (Li et al., 2021), alone where the latter is at most delta.
            scale: Factor of the gradient.
            delta: See `kind`.
        """
        kind_code = PAIR_LOSSES[kind]
        self.launch("pair_loss", x, target, loss, dx, *x.shape, scale, kind_code, delta)
