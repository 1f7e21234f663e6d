"""Layers for spatial fields whose rows are partitioned among ranks (domain parallelism).

Convolutions and pooling use a halo exchange. Spectral convolutions all-reduce the Fourier modes
that they keep, and normalization and mean layers all-reduce their statistics.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable
from typing import Any

import numpy as np

from mpidl.backend import Array
from mpidl.collectives import Group, all_reduce
from mpidl.errors import ConfigError
from mpidl.nn import BatchNorm, GroupNorm, Layer, Reshape, SpectralConv
from mpidl.nn.layer import Backward, Shape
from mpidl.parallel.layers.sharded import Wrapper
from mpidl.parallel.samples import SETTING, ArrayExchange, SampleParts


class Halo(Wrapper, base=True):
    """Wraps a convolution or pooling layer with a halo exchange.

    Args:
        group: The ranks, in the order of their rows.

    Attributes:
        before: Number of halo rows needed from the previous rank.
        behind: Number of halo rows needed from the next rank.
    """

    def __init__(self, layer: Any, group: Group) -> None:
        local = copy.copy(layer)
        super().__init__(local, group)
        self.layer = layer
        if hasattr(layer, "kernel_size"):
            extent = layer.dilation[0] * (layer.kernel_size[0] - 1)
            self.stride, self.before = layer.strides[0], layer.pads[0]
            local.pads = (0, *layer.pads[1:])
        else:
            extent, self.stride, self.before = layer.kernel - 1, layer.stride, layer.pad
        self.behind = max(extent - self.before - self.stride + 1, 0)

    def fits(self, shape: Shape) -> bool:
        """Return whether the input rows can be split among the ranks, given the stride and the
        halo.
        """
        ghosts = getattr(self.layer, "_ghosts", None)
        if ghosts is not None and ghosts.widths[0]:  # the outer ranks would pad with zeros
            return False
        rows, left = divmod(shape[0], self.group.size)
        output: Shape = self.layer.output_shape(shape)
        whole = not left and rows % self.stride == 0 and output[0] * self.stride == shape[0]
        pools = not hasattr(self.layer, "kernel_size")
        padded_pool = pools and (self.before or self.behind)  # padding of a maximum is not 0
        return whole and not padded_pool and max(self.before, self.behind) <= rows

    def output_shape(self, shape: Shape) -> Shape:
        self.layer.name = self.name
        output: Shape = self.layer.output_shape(shape)
        if not self.fits(shape):
            raise ConfigError(
                f"the {shape[0]} rows of this layer cannot be divided among {self.group.size} "
                f"ranks with a stride of {self.stride}",
                where=f"layer {self.name}",
                remedy=f"choose samples with a multiple of {self.group.size * self.stride} rows "
                f"here, or another {SETTING}",
                agreed=True,
            )
        return output

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        before, rows = self.before, x.shape[1]
        if not before and not self.behind:
            return self.pass_inside(x, train=train)
        wide = self.space("wide", (x.shape[0], before + rows + self.behind, *x.shape[2:]), x.dtype)
        wide[:, before : before + rows] = x
        wide[:, :before] = 0
        wide[:, before + rows :] = 0
        self._swap(x[:, rows - before :], wide[:, :before], 1)
        self._swap(x[:, : self.behind], wide[:, before + rows :], -1)
        y, step = self.pass_inside(wide, train=train)

        def backward(dy: Array) -> Array | None:
            dwide = step(dy)
            if dwide is None:
                return None
            dx = self.space("dx", x.shape, x.dtype)
            dx[...] = dwide[:, before : before + rows]
            # add the gradients that the neighbors computed for their halo copies of our rows
            theirs = self.ops.xp.zeros((x.shape[0], before, *x.shape[2:]), x.dtype)
            self._swap(dwide[:, :before], theirs, -1)
            dx[:, rows - before :] += theirs
            theirs = self.ops.xp.zeros((x.shape[0], self.behind, *x.shape[2:]), x.dtype)
            self._swap(dwide[:, before + rows :], theirs, 1)
            dx[:, : self.behind] += theirs
            return dx

        return y, backward

    def _swap(self, send: Array, receive: Array, direction: int) -> None:
        """Send rows to rank + `direction`, and receive rows from rank - `direction`."""
        if not send.shape[1]:
            return
        rank, size = self.group.rank, self.group.size
        to, source = (
            other if 0 <= other < size else None for other in (rank + direction, rank - direction)
        )
        ArrayExchange(
            self.group, self.ops, send, to, receive, source, f"rows of {self.name}"
        ).finish()


class MeanOverParts(Wrapper, base=True):
    """Global average pooling of samples whose positions are split among the ranks."""

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        y, step = self.pass_inside(x, train=train)
        self._average(y)

        def backward(dy: Array) -> Array | None:
            total = self.space("total", y.shape, y.dtype)
            total[...] = dy.reshape(y.shape)
            self._average(total)
            return step(total)

        return y, backward

    def _average(self, array: Array) -> None:
        self.sum(array)
        array /= self.group.size


class WholeSamples(Wrapper, base=True):
    """Wraps a layer that needs complete samples, and all-gathers its input from the ranks."""

    def __init__(self, layer: Layer, parts: SampleParts) -> None:
        super().__init__(layer, parts.group)
        self.parts = parts

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        length = x.shape[1] * self.group.size
        whole = self.space("whole", (x.shape[0], length, *x.shape[2:]), x.dtype)
        parts = SampleParts(self.group, length, self.parts.balanced)
        parts.gather(x, whole, self.ops, self.name)
        y, step = self.pass_inside(whole, train=train)

        def backward(dy: Array) -> Array | None:
            dwhole = step(dy)
            if dwhole is None or not self.needs_input_gradient:
                return None
            self.sum(dwhole)
            dx = self.space("dx", x.shape, x.dtype)
            dx[...] = parts.take(dwhole.reshape(whole.shape), self.ops)
            return dx

        return y, backward


class DividedReshape(Reshape):
    """A reshape of samples whose first axis is split among the ranks."""

    def __init__(self, layer: Reshape, group: Group) -> None:
        super().__init__(*layer.shape)
        self.group = group

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        before = x.shape
        rows = self.shape[0] // self.group.size
        return x.reshape(len(x), rows, *self.shape[1:]), lambda dy: dy.reshape(before)


class DividedBatchNorm(BatchNorm):
    """Batch norm of samples whose positions (rows or tokens) are split among the ranks."""

    capturable = False  # communicates during the pass

    def __init__(self, layer: BatchNorm, group: Group) -> None:
        super().__init__(
            relu=layer.has_relu,
            momentum=layer.momentum,
            eps=layer.eps,
            synchronized=layer.needs_collective,
        )
        self.group = group

    def _reduction(self) -> Callable[[Array], None]:
        further = super()._reduction()

        def reduce(values: Array) -> None:
            all_reduce(values, comm=self.group, name=self.name)
            if further is not None:
                further(values)

        return reduce


class DividedGroupNorm(GroupNorm):
    """Group norm of samples whose positions (rows or tokens) are split among the ranks."""

    capturable = False  # communicates during the pass

    def __init__(self, layer: GroupNorm, group: Group) -> None:
        super().__init__(layer.groups, relu=layer.has_relu, eps=layer.eps)
        self.group = group

    def _division(self) -> tuple[int, Callable[[Array], Array]]:
        return self.group.size, self._total

    def _total(self, values: Array) -> Array:
        total: Array = self.ops.xp.array(values)
        all_reduce(total.reshape(-1), comm=self.group, name=self.name)
        return total


class DividedSpectralConv(SpectralConv):
    """A spectral convolution of fields whose rows are divided among ranks.

    The Fourier transform along the rows is computed only for the retained modes. Each mode is a sum
    over rows, so the ranks exchange only these modes and never the field itself.

    Args:
        group: The ranks, in the order of their rows.
    """

    capturable = False  # communicates during the pass
    _uses_matrices = False  # only the fast transforms are sharded

    def __init__(self, layer: SpectralConv, group: Group) -> None:
        super().__init__(layer.channels, layer.modes)
        self.group = group

    def _size(self, size: Shape) -> Shape:
        return (size[0] * self.group.size, *size[1:])

    def _waves(self, size: Shape) -> Array:
        """Return exp(-2 pi i f r / rows) for the kept frequencies f and local rows r."""
        count = size[0] // self.group.size
        rows = self.group.rank * count + np.arange(count)
        last = np.arange(self.modes)
        kept = last if len(size) == 1 else np.concatenate([last, last - self.modes])
        angle = np.outer(kept, rows) % size[0] * (2 * math.pi / size[0])
        dtype = np.result_type(self.parameters.dtype, np.complex64)
        return self.ops.to_device(np.exp(-1j * angle).astype(dtype))

    def _spectrum(self, x: Array, size: Shape) -> Any:
        xp, waves = self.ops.xp, self._waves(size)
        exact = x.astype(self.parameters.dtype, copy=False)
        if len(size) == 1:
            low = xp.einsum("fr,nrc->fnc", waves, exact)
        else:
            columns = xp.fft.rfft(exact, axis=2)[:, :, : self.modes]
            low = xp.einsum("fr,nrmc->fmnc", waves, columns)
        modes = low.reshape(-1, len(x), x.shape[-1]).astype(waves.dtype)
        spectrum: Any = xp.ascontiguousarray(modes)
        all_reduce(
            spectrum.view(self.parameters.dtype).reshape(-1), comm=self.group, name=self.name
        )
        return spectrum

    def _field(self, low: Array, size: Shape, out: Array) -> None:
        xp, waves, n = self.ops.xp, self._waves(size).conj(), len(out)
        if len(size) == 1:
            # the modes that are omitted are the conjugates of these
            both = low * self._multiplicity(size)
            out[...] = xp.einsum("fr,fnc->nrc", waves, both).real / size[0]
            return
        kept = low.reshape(2 * self.modes, self.modes, n, low.shape[-1])
        spectrum = xp.zeros((n, out.shape[1], size[1] // 2 + 1, low.shape[-1]), low.dtype)
        spectrum[:, :, : self.modes] = xp.einsum("fr,fmnc->nrmc", waves, kept) / size[0]
        out[...] = xp.fft.irfft(spectrum, n=size[1], axis=2)

    def _write_gradient(self, gradient: Array) -> None:
        # every rank already has the full gradient, and a later all-reduce sums them
        super()._write_gradient(gradient / self.group.size)
