"""Fuses the arrays of a grouped collective into one message, and splits the result."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from mpidl.base.accelerator.array import TensorArray
from mpidl.base.accelerator.process import is_cupy
from mpidl.base.patches.devices import copy_each
from mpidl.collectives.buffers import FlatBuffer as FlatBuffer
from mpidl.collectives.buffers import TensorBuffer as TensorBuffer
from mpidl.collectives.buffers import awaited as awaited
from mpidl.collectives.buffers import checked_buffer as checked_buffer
from mpidl.comm.transport import array_module


def all_reduce_grouped(
    buffers: Sequence[FlatBuffer], reduce: Callable[[Any, list[FlatBuffer]], None]
) -> None:
    """Reduce several buffers with one message for each dtype and device, and store them.

    Args:
        reduce: Takes the concatenation of some buffers, and these buffers. Reduces it in place.
    """
    kinds: dict[Any, list[FlatBuffer]] = {}
    for buffer in buffers:
        device = buffer.array.device if type(buffer.array) is TensorArray else None
        kinds.setdefault((buffer.dtype, device), []).append(buffer)
    for members in kinds.values():
        arrays = [buffer.array for buffer in members]
        if (like := next(filter(is_cupy, arrays), None)) is None:
            fused = array_module(arrays[0]).concatenate(arrays)
        else:  # the list may also have host arrays
            cupy = array_module(like)
            fused = cupy.concatenate([cupy.asarray(array) for array in arrays])
        reduce(fused, members)
        split_into(fused, arrays)
    for buffer in buffers:
        buffer.store()


def split_into(fused: Any, arrays: Sequence[Any]) -> None:
    """Copy the consecutive parts of a flat array into flat arrays; the inverse of concatenation."""
    if type(fused) is TensorArray:
        parts = fused.tensor.split([array.size for array in arrays])
        copy_each([array.tensor for array in arrays], parts)
        return
    end = 0
    on_gpu = is_cupy(fused)
    for array in arrays:
        start, end = end, end + array.size
        part = fused[start:end]
        array[...] = part.get() if on_gpu and not is_cupy(array) else part
