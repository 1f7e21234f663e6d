"""A layer with a CuPy kernel for each pass, a NumPy version, and a gradient check.

    python snake.py

The Snake activation is y = x + sin(a x)^2 / a, with a learned a per channel (Ziyin et al., 2020).
"""

from collections.abc import Callable
from functools import cache

import numpy as np

import mpidl
from mpidl.backend import Array
from mpidl.nn import Backward, Layer, ParameterSpec
from mpidl.testing import check_gradients

SOURCE = r"""
extern "C" __global__ void forward(const T* x, const T* a, T* y, long long n, int channels) {
    long long i = blockIdx.x * (long long)blockDim.x + threadIdx.x;
    if (i >= n) return;
    T f = a[i % channels], s = sin(f * x[i]);
    y[i] = x[i] + s * s / f;
}

extern "C" __global__ void backward(
    const T* x, const T* a, const T* dy, T* dx, T* da, long long n, int channels
) {
    long long i = blockIdx.x * (long long)blockDim.x + threadIdx.x;
    if (i >= n) return;
    T f = a[i % channels], s = sin(f * x[i]), slope = sin(2 * f * x[i]);
    dx[i] = dy[i] * (1 + slope);
    da[i] = dy[i] * (x[i] * slope - s * s / f) / f;
}
"""
C_TYPES = {"float32": "float", "float64": "double"}  # the gradient check uses float64
THREADS = 256


@cache
def compile_kernel(name: str, dtype: str) -> Callable[..., None]:
    import cupy  # pyright: ignore[reportMissingImports]

    kernel: Callable[..., None] = cupy.RawKernel(f"typedef {C_TYPES[dtype]} T;{SOURCE}", name)
    return kernel


def launch(name: str, x: Array, *arrays: Array) -> None:
    """Run a kernel on the current stream, with one thread for each element of x."""
    arguments = (x, *arrays, np.int64(x.size), np.int32(x.shape[-1]))
    compile_kernel(name, x.dtype.name)((x.size // THREADS + 1,), (THREADS,), arguments)


class Snake(Layer):
    kind = "snake"
    capturable = True  # it launches the same kernels in each step, so a CUDA graph may replay them
    fusable = True  # it does not modify its input, so it needs no copy

    def output_shape(self, shape: tuple[int, ...]) -> tuple[int, ...]:
        return shape

    def declare(self, shape: tuple[int, ...]) -> list[ParameterSpec]:
        return [ParameterSpec("a", (shape[-1],), "ones")]

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        xp = self.ops.xp  # cupy or numpy
        x = xp.ascontiguousarray(x)
        a = self.value("a")
        y = self.workspace.get("y", x.shape, x.dtype)
        if self.ops.name == "cupy":
            launch("forward", x, a, y)
        else:
            y[...] = x + np.sin(a * x) ** 2 / a

        def backward(dy: Array) -> Array:
            a = self.value("a")
            dx = self.workspace.get("dx", x.shape, x.dtype)
            da = self.workspace.get("da", x.shape, x.dtype)  # of each element
            if self.ops.name == "cupy":
                launch("backward", x, a, xp.ascontiguousarray(dy), dx, da)
            else:
                slope = np.sin(2 * a * x)
                dx[...] = dy * (1 + slope)
                da[...] = dy * (x * slope - np.sin(a * x) ** 2 / a) / a
            da.reshape(-1, len(a)).sum(axis=0, out=self.gradient("a"))
            return dx

        return y, backward


if __name__ == "__main__":
    ops = mpidl.create_ops()
    check_gradients(Snake(), (5, 7), ops=ops)
    print(f"the gradients are correct with {ops.name}")
