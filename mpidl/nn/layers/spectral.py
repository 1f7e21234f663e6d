"""Spectral convolution."""

from __future__ import annotations

import math
from typing import Any

from mpidl.backend import Array
from mpidl.backend.waves import Waves
from mpidl.nn.layer import Backward, Layer, Shape
from mpidl.nn.specs import ParameterSpec


class SpectralConv(Layer):
    """Convolution in Fourier space (Li et al., 2021): x (n, *size, c) to (n, *size, channels).

    The input has one or two spatial axes. The layer multiplies each of the lowest Fourier modes by
    a complex matrix and drops the higher modes. The weight has shape (2, *kept modes, c, channels),
    with the real and imaginary parts along its first axis. Along the last spatial axis, the
    frequencies 0 to modes - 1 are kept. Along the first of two spatial axes, the frequencies -modes
    to -1 are kept as well.

    Args:
        channels: Number of output channels.
        modes: Number of modes kept per axis; at most half the size of that axis.
    """

    kind = "spectral_conv"

    def __init__(self, channels: int, modes: int) -> None:
        super().__init__()
        self.channels = channels
        self.modes = modes
        self._transforms: dict[Shape, Waves] = {}

    @property
    def capturable(self) -> bool:  # type: ignore[override]
        """Whether the transforms run as matmuls, which a CUDA graph can capture."""
        return self._uses_matrices

    @property
    def _uses_matrices(self) -> bool:
        return self.modes <= self.ops.matrix_modes

    @property
    def _overwrites_gradient(self) -> bool:
        return False

    def output_shape(self, shape: Shape) -> Shape:
        if len(shape) not in (2, 3):
            raise self.shape_error(
                shape, "a spectral convolution needs (size, channels) or (height, width, channels)"
            )
        if 2 * self.modes > min(shape[:-1]):
            raise self.shape_error(
                shape, f"{self.modes} modes need axes of at least {2 * self.modes} points"
            )
        return (*shape[:-1], self.channels)

    def _kept(self, axes: int) -> tuple[int, ...]:
        return (self.modes,) if axes == 1 else (2 * self.modes, self.modes)

    def declare(self, shape: Shape) -> list[ParameterSpec]:
        kept = self._kept(len(shape) - 1)
        weight = (2, *kept, shape[-1], self.channels)
        return [ParameterSpec("weight", weight, "lecun_normal", fan_in=2 * shape[-1], exact=True)]

    def flops(self, shape: Shape) -> float:
        size, kept = shape[:-1], math.prod(self._kept(len(shape) - 1))
        fft = 2.5 * math.prod(size) * math.log2(math.prod(size)) * (shape[-1] + self.channels)
        return fft + 8.0 * kept * shape[-1] * self.channels

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        return self._by_matrices(x) if self._uses_matrices else self._by_fast_transforms(x)

    # --- DFT as matmuls ---
    def _by_matrices(self, x: Array) -> tuple[Array, Backward]:
        """Run the forward pass with the Fourier transforms computed as matmuls.

        Modes have the shape (n, 2, kept, channels), with the real part before the imaginary part.
        """
        size, space, dtype = x.shape[1:-1], self.workspace, self.parameters.dtype
        if size not in self._transforms:
            self._transforms[size] = Waves(self.ops, size, self.modes, dtype)
        waves, kept = self._transforms[size], math.prod(self._kept(len(size)))
        weight = self.value("weight").reshape(2, kept, x.shape[-1], self.channels)
        low = space.get("low", (len(x), 2, kept, x.shape[-1]), dtype)
        waves.analyze(self._widen(x), low, space)
        mixed = space.get("mixed", (len(x), 2, kept, self.channels), dtype)
        self._mix(low, weight, mixed)
        y = space.get("y", (*x.shape[:-1], self.channels), x.dtype)
        self._compose(waves, mixed, y)

        def backward(dy: Array) -> Array | None:
            waves.analyze(self._widen(dy.reshape(y.shape)), mixed, space, inverse=True)
            self._write_products(low, mixed)
            if not self.needs_input_gradient:
                return None
            current = self.value("weight").reshape(weight.shape)  # ZeRO-3 may have moved it
            self._mix(mixed, current.transpose(0, 1, 3, 2), low, conjugate=True)
            dx = space.passing("dx", x.shape, x.dtype)
            self._compose(waves, low, dx, inverse=False)
            return dx

        return y, backward

    def _widen(self, field: Array) -> Array:
        """Return a field as a contiguous array in the dtype of the parameters."""
        field = self.ops.xp.ascontiguousarray(field)
        if field.dtype == self.parameters.dtype:
            return field
        exact = self.workspace.passing("exact", field.shape, self.parameters.dtype)
        self.ops.convert(field, exact)
        return exact

    def _compose(self, waves: Waves, modes: Array, field: Array, *, inverse: bool = True) -> None:
        """Write the inverse transform of the modes to `field`, of any floating-point dtype."""
        if field.dtype == modes.dtype:
            waves.compose(modes, field, self.workspace, inverse=inverse)
            return
        exact = self.workspace.passing("exact", field.shape, modes.dtype)
        waves.compose(modes, exact, self.workspace, inverse=inverse)
        self.ops.convert(exact, field)

    def _mix(self, x: Array, weight: Array, out: Array, *, conjugate: bool = False) -> None:
        """Mix the channels of each Fourier mode of x with that mode's complex weight matrix.

        If `conjugate` is set, the complex conjugate of the matrix is used.
        """
        multiply, imaginary = self.ops.matmul_each, weight[1]
        multiply(_by_mode(x), weight[0], _by_mode(out))
        multiply(_by_mode(x[:, :1]), imaginary, _by_mode(out[:, 1:]), **_sign(conjugate))
        multiply(_by_mode(x[:, 1:]), imaginary, _by_mode(out[:, :1]), **_sign(not conjugate))

    def _write_products(self, low: Array, dmixed: Array) -> None:
        """Write the weight gradient, from the input modes and the gradient of the output modes."""
        dweight = self.gradient("weight").reshape(2, low.shape[2], low.shape[3], self.channels)
        x, multiply = _by_mode(low).transpose(0, 2, 1), self.ops.matmul_each
        real, imaginary = (_by_mode(part).transpose(0, 2, 1) for part in (low[:, :1], low[:, 1:]))
        multiply(x, _by_mode(dmixed), dweight[0])
        multiply(real, _by_mode(dmixed[:, 1:]), dweight[1])
        multiply(imaginary, _by_mode(dmixed[:, :1]), dweight[1], subtract=True)

    # --- FFT ---
    def _by_fast_transforms(self, x: Array) -> tuple[Array, Backward]:
        xp = self.ops.xp
        size = self._size(x.shape[1:-1])
        parts = self.value("weight")
        w = (parts[0] + 1j * parts[1]).reshape(-1, x.shape[-1], parts.shape[-1])
        low = self._spectrum(x, size)
        y = self.workspace.get("y", (*x.shape[:-1], parts.shape[-1]), x.dtype)
        self._field(xp.matmul(low, w), size, y)

        def backward(dy: Array) -> Array | None:
            # The transpose of irfftn is rfftn divided by the number of points, where modes that
            # represent their complex conjugate too count twice.
            points, twice = math.prod(size), self._multiplicity(size)
            dlow = self._spectrum(dy.reshape(y.shape), size) * (twice / points)
            self._write_gradient(xp.matmul(low.conj().transpose(0, 2, 1), dlow))
            if not self.needs_input_gradient:
                return None
            back = xp.matmul(dlow, w.conj().transpose(0, 2, 1)) / twice
            dx = self.workspace.passing("dx", x.shape, x.dtype)
            self._field(back * points, size, dx)
            return dx

        return y, backward

    def _size(self, size: Shape) -> Shape:
        """Return the size of the full field, given the local `size` on this rank."""
        return size

    def _spectrum(self, x: Array, size: Shape) -> Array:
        """Return the kept modes (modes, n, c) of a field x (n, *size, c)."""
        # FFTs run in full precision, even under mixed precision.
        exact = x.astype(self.parameters.dtype, copy=False)
        return self._low(self.ops.xp.fft.rfftn(exact, axes=tuple(range(1, 1 + len(size)))))

    def _field(self, low: Array, size: Shape, out: Array) -> None:
        """Write the inverse transform of the modes (modes, n, c) to out (n, *size, c)."""
        axes = tuple(range(1, 1 + len(size)))
        out[...] = self.ops.xp.fft.irfftn(self._embed(low, len(out), size), s=size, axes=axes)

    def _write_gradient(self, gradient: Any) -> None:
        dweight = self.gradient("weight")
        dweight[0] = gradient.real.reshape(dweight[0].shape)
        dweight[1] = gradient.imag.reshape(dweight[1].shape)

    def _low(self, spectrum: Array) -> Array:
        """Return the lowest Fourier modes of a spectrum, one matrix per mode: (modes, n, c)."""
        m, xp = self.modes, self.ops.xp
        if spectrum.ndim == 3:
            kept = spectrum[:, :m]
        else:
            kept = xp.concatenate((spectrum[:, :m, :m], spectrum[:, -m:, :m]), axis=1)
        kept = kept.reshape(kept.shape[0], math.prod(kept.shape[1:-1]), kept.shape[-1])
        low: Array = xp.ascontiguousarray(kept.transpose(1, 0, 2))
        return low

    def _embed(self, low: Array, n: int, size: Shape) -> Array:
        """Return a full spectrum (n, ..., c) with the lowest modes `low` and zeros elsewhere."""
        m, xp = self.modes, self.ops.xp
        kept = low.transpose(1, 0, 2).reshape(n, *self._kept(len(size)), low.shape[-1])
        spectrum: Array = xp.zeros((n, *size[:-1], size[-1] // 2 + 1, low.shape[-1]), low.dtype)
        if len(size) == 1:
            spectrum[:, :m] = kept
        else:
            spectrum[:, :m, :m] = kept[:, :m]
            spectrum[:, -m:, :m] = kept[:, m:]
        return spectrum

    def _multiplicity(self, size: Shape) -> Array:
        """Return how many modes of the full spectrum each kept mode represents, (modes, 1, 1).

        The count is 1 if the last frequency is 0 or the Nyquist frequency, which are their own
        conjugates, and otherwise 2.
        """
        xp, kept = self.ops.xp, self._kept(len(size))
        last = xp.arange(self.modes)
        single = (last == 0) | ((size[-1] % 2 == 0) & (last == size[-1] // 2))
        column = xp.where(single, 1.0, 2.0).astype(self.parameters.dtype)
        full: Array = xp.broadcast_to(column, kept)
        return full.reshape(-1, 1, 1)


def _by_mode(modes: Array) -> Array:
    """View modes (n, parts, kept, c) as a stack of matrices (kept, n * parts, c)."""
    _, parts, kept, channels = modes.shape
    rows = modes.reshape(-1, kept, channels) if parts > 1 else modes[:, 0]
    return rows.transpose(1, 0, 2)


def _sign(subtract: bool) -> dict[str, bool]:
    return {"subtract": subtract, "accumulate": not subtract}
