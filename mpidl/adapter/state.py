"""Keeps the persistent buffers and frozen parameters of a module in the model's flat state buffer.

Floating-point tensors of the model's dtype are views of the flat state. Other tensors are copied
from the flat state before each pass, and back to it after the pass. Integers are split into 22-bit
parts for this, because float32 cannot represent large integers exactly.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import torch
from numpy.typing import NDArray

from mpidl.adapter.device import TorchDevice
from mpidl.adapter.tensors import tensor_to_numpy
from mpidl.base.patches import private
from mpidl.nn.parameters import FlatParameters

BITS = 22  # per part: float32 is exact up to 2^24, which leaves room for sums over a few ranks


def parts_of(tensor: Any) -> Any:
    """Split integers into floating-point parts of `BITS` bits, (parts, ...)."""
    numbers = tensor.long()
    last = -(-8 * tensor.element_size() // BITS) - 1
    rest = [(numbers >> (BITS * index)) & ((1 << BITS) - 1) for index in range(last)]
    return torch.stack([*rest, numbers >> (BITS * last)]).double()


def joined(parts: Any) -> Any:
    """Reassemble the integers that `parts_of` has split."""
    whole = parts.double().round().long()
    numbers = whole[-1]
    for part in reversed(whole[:-1]):
        numbers = (numbers << BITS) + part
    return numbers


def as_real(tensor: Any) -> Any:
    """Return a tensor as real floats: complex numbers as pairs, integers split by `parts_of`."""
    tensor = tensor.detach()
    if tensor.is_complex():
        return torch.view_as_real(tensor.resolve_conj())
    return tensor if tensor.is_floating_point() else parts_of(tensor)


def stored_shape(tensor: Any) -> tuple[int, ...]:
    """Return the shape that `stored(tensor)` would have, without reading the tensor's data."""
    if tensor.is_floating_point() or tensor.is_complex():
        return (*tensor.shape, 2) if tensor.is_complex() else tuple(tensor.shape)
    return (-(-8 * tensor.element_size() // BITS), *tensor.shape)


def stored(tensor: Any) -> NDArray[Any]:
    """Convert a tensor to a NumPy float array, in the layout that `as_real` defines."""
    real = as_real(tensor).cpu()
    return tensor_to_numpy(real.float() if real.element_size() < 4 else real)


class Buffer:
    """Links one buffer or frozen parameter of a module to the model's flat state buffer.

    Args:
        path: Its name in the module.
        flat: Its elements in the flat state.

    Attributes:
        view: The memory that the tensor shares with the flat state, or with `_Integers`; None if
            the tensor has memory of its own and is copied.
        is_rounded: Whether the dtype of the flat state is less precise than the tensor's dtype.
    """

    def __init__(self, module: Any, path: str, flat: Any) -> None:
        inner, _, self.key = path.rpartition(".")
        holder = module.get_submodule(inner)
        buffers = private.buffer_table(holder)
        self.owner = buffers if self.key in buffers else private.parameter_table(holder)
        self.flat = flat
        self.bound = tensor = self.tensor
        self.form = tensor.shape, tensor.dtype
        self.is_integer = not (tensor.is_floating_point() or tensor.is_complex())
        self.is_rounded = not self.is_integer and tensor.dtype.to_real().itemsize > flat.itemsize
        self.view: Any = None
        self.address = 0

    @property
    def tensor(self) -> Any:
        """The module's current tensor for this buffer, or None."""
        return self.owner[self.key] if self.key in self.owner else None  # noqa: SIM401

    @property
    def fits(self) -> bool:
        """Whether the current tensor still has its original shape and dtype."""
        tensor = self.tensor
        return tensor is not None and (tensor.shape, tensor.dtype) == self.form

    @property
    def is_replaced(self) -> bool:
        """Whether the module has assigned to the tensor or to its `.data`."""
        return self.tensor is not self.bound or self.bound.data_ptr() != self.address

    def bind(self, tensor: Any) -> None:
        """Make a tensor use the memory of `view`, without replacing the tensor object itself."""
        tensor.data = self.view
        self.owner[self.key] = self.bound = tensor
        self.address = tensor.data_ptr()

    def read(self) -> Any:
        """Return a copy of the value in the flat state."""
        value = joined(self.flat) if self.is_integer else self.flat.clone()
        return (torch.view_as_complex(value) if self.form[1].is_complex else value).to(self.form[1])

    def renew(self) -> Any:
        """Return a new, empty tensor; it is a `Parameter` if the original tensor was one."""
        empty = self.flat.new_empty(0, dtype=self.form[1])
        is_parameter = isinstance(self.bound, torch.nn.Parameter)
        return torch.nn.Parameter(empty, requires_grad=False) if is_parameter else empty


class _Integers:
    """Stores a module's integer buffers of one dtype in one tensor, to convert them together.

    Args:
        starts: The first element of each buffer in `state`.
    """

    def __init__(self, buffers: list[Buffer], starts: list[int], state: Any) -> None:
        places = [
            torch.arange(start, start + buffer.flat.numel()).reshape(len(buffer.flat), -1)
            for buffer, start in zip(buffers, starts, strict=True)
        ]
        self._state = state
        self._places = torch.cat(places, 1).to(state.device)
        self._numbers = state.new_zeros(self._places.shape[1], dtype=buffers[0].form[1])
        parts = self._numbers.split([part.shape[1] for part in places])
        for buffer, part in zip(buffers, parts, strict=True):
            buffer.view = part.view(buffer.form[0])

    def load(self) -> None:
        """Read the integers from the flat state."""
        self._numbers.copy_(joined(self._state[self._places]))

    def store(self) -> None:
        """Write the integers to the flat state."""
        self._state[self._places] = parts_of(self._numbers).to(self._state.dtype)


class BufferState:
    """Synchronizes a module's buffers with the model's flat state buffer.

    While a buffer is None or has a different shape or dtype, it is not stored in the flat state,
    but is saved with the module's attributes.

    Args:
        names: Maps each buffer's name in the module to its name in the flat state.
        device: Device that holds the flat state.
        resized: Buffers that must own their memory, because the module resizes them.

    Attributes:
        buffers: The `Buffer` objects, by their names in the flat state.
    """

    def __init__(
        self,
        module: Any,
        names: Mapping[str, str],
        parameters: FlatParameters,
        device: TorchDevice,
        resized: Collection[str] = (),
    ) -> None:
        self.buffers: dict[str, Buffer] = {}
        integers: dict[Any, dict[str, Buffer]] = {}
        for path, name in names.items():
            flat = device.tensor(parameters.value(name))
            buffer = self.buffers[name] = Buffer(module, path, flat)
            dtype = buffer.form[1]
            if path in resized or not flat.numel():
                continue
            if buffer.is_integer:
                integers.setdefault(dtype, {})[name] = buffer
            elif dtype.to_real() == flat.dtype:
                buffer.view = torch.view_as_complex(flat) if dtype.is_complex else flat
        self._integers = [
            _Integers(
                list(group.values()),
                [parameters.state_slots[name].start for name in group],
                device.tensor(parameters.state),
            )
            for group in integers.values()
        ]
        self._views = [buffer for buffer in self.buffers.values() if buffer.view is not None]
        self._copies = [buffer for buffer in self.buffers.values() if buffer.view is None]
        for buffer in self._views:
            buffer.bind(buffer.bound)

    def stored_ids(self) -> set[int]:
        """Return the ids of the tensors that the flat state buffer stores without rounding."""
        return {id(b.tensor) for b in self.buffers.values() if b.fits and not b.is_rounded}

    def rounded_names(self) -> set[str]:
        """Return the names of the buffers whose dtype is more precise than the flat state's."""
        return {name for name, buffer in self.buffers.items() if buffer.is_rounded}

    def reclaim(self) -> None:
        """Restore the original shape and dtype of buffers that no longer fit the flat state."""
        for buffer in self.buffers.values():
            if not buffer.fits and buffer.view is not None:
                buffer.bind(buffer.renew())
            elif not buffer.fits:
                buffer.owner[buffer.key] = tensor = buffer.renew()
                tensor.data = buffer.read()

    def load(self) -> None:
        """Copy the values in the flat state buffer to the module's buffers."""
        for group in self._integers:
            group.load()
        for buffer in self._copies:
            if buffer.fits:
                real = as_real(buffer.tensor).to(buffer.flat.dtype)
                if not torch.allclose(real, buffer.flat, 0, 0, equal_nan=True):
                    buffer.tensor.data = buffer.read()

    def store(self) -> None:
        """Copy the module's buffers to the flat state buffer.

        Do not call this while a backward pass is pending: it may need a replaced buffer's old
        values.
        """
        replaced = [buffer for buffer in self._views if buffer.is_replaced]
        if replaced:
            self._rebind(replaced)
        for group in self._integers:
            group.store()
        for buffer in self._copies:
            if buffer.fits:
                buffer.flat.copy_(as_real(buffer.tensor))

    def _rebind(self, replaced: list[Buffer]) -> None:
        # Buffers may have been swapped, so all values are read before any is written.
        values = [(buffer, buffer.tensor.detach().clone()) for buffer in replaced if buffer.fits]
        for buffer in replaced:
            if buffer.bound.data_ptr() == buffer.address:  # an attribute may keep the old tensor
                buffer.bound.data = buffer.bound.detach().clone()
        in_use = {id(buffer.bound) for buffer in self._views if not buffer.is_replaced}
        for buffer, value in values:
            tensor = buffer.tensor
            buffer.view.copy_(value)
            is_plain = not tensor.requires_grad and not private.is_view(tensor)
            is_free = is_plain and id(tensor) not in in_use
            is_free |= tensor is buffer.bound  # even if it has been unfrozen
            buffer.bind(tensor if is_free else buffer.renew())
            in_use.add(id(tensor))
