"""Max pooling on a GPU, with one pair of kernels for one to three axes."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from mpidl.backend.array import Array
from mpidl.backend.contract.conv import ConvGeometry, ConvOps
from mpidl.backend.table import KERNELS

if TYPE_CHECKING:
    from mpidl.backend.cuda.launch import KernelLauncher


class DevicePoolingOps(ConvOps):
    """Max pooling over windows of any number of axes."""

    def maxpool_nd_forward(self, x: Array, out: Array, g: ConvGeometry) -> None:
        self.launch("max_pool", x, out, None, g.record(len(x)))

    def maxpool_nd_backward(
        self, dy: Array, x: Array, y: Array, out: Array, g: ConvGeometry
    ) -> None:
        self.launch("max_pool_backward", dy, x, y, None, out, g.record(len(x)), 0)


def _as_3d(g: Any) -> Any:
    """Convert a `pool_geometry` struct to the `conv_geometry` struct of the same windows."""
    n, height, width, channels, k, stride, pad = g.item()[:7]
    windows = (1, k, k), (1, stride, stride), (0, pad, pad)
    return ConvGeometry((1, height, width), channels, channels, *windows).record(n)


def _pool(name: str, launch: KernelLauncher, *args: Any) -> None:
    """Run one of the table's 2-D max pooling entries with the kernels for one to three axes."""
    launch.check(name, args)  # most arguments of these kernels are optional
    named = {
        argument.name: arg for argument, arg in zip(KERNELS[name].arguments, args, strict=True)
    }
    x, out, argmax, g = named.get("x"), named["out"], named.get("place"), _as_3d(named["g"])
    if "dy" in named:
        saved = x, named.get("y"), argmax
        launch("max_pool_backward", named["dy"], *saved, out, g, named.get("relu", 0))
    else:
        launch("max_pool", x, out, argmax, g)


POOLING: dict[str, Callable[..., None]] = {
    name: partial(_pool, name)
    for name in ("maxpool2d_forward", "maxpool2d_backward", "maxpool_forward", "maxpool_backward")
}
