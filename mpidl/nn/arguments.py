"""Converts the inputs and output gradients that callers pass, in the same way on all backends."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import DTypeLike

from mpidl.backend import Array, Ops
from mpidl.backend.contract.compress import BFLOAT16
from mpidl.backend.indices import check_ids
from mpidl.base.accelerator.process import is_cupy
from mpidl.errors import ShapeError
from mpidl.nn.fields import FieldBatch
from mpidl.nn.layer import Layer, is_builtin
from mpidl.nn.layers.embedding import Embedding


def accept_input(
    x: Array | FieldBatch, ops: Ops, layers: Sequence[Layer], dtype: DTypeLike, *, takes_ids: bool
) -> Array:
    """Return the input of `layers` as a contiguous device array of `dtype`, or as int64 ids."""
    if isinstance(x, FieldBatch):
        x = FieldBatch({name: move_to_backend(array, ops) for name, array in x.arrays.items()})
        return x.write_rows(ops.xp.empty(x.shape, dtype))
    given = ops._as_array(x)
    if takes_ids:
        dtype = np.int64
        is_valid = given.dtype.kind in "iu" or (given.itemsize == 2 and has_real_dtype(given))
    else:
        is_valid = has_real_dtype(given)
    if not is_valid:
        raise ShapeError(
            f"the model takes {'integer ids' if takes_ids else 'real numbers'}, but got "
            f"{given.dtype}",
            where=f"layer {layers[0].name}",
            remedy="convert the input: tokens to int64, fields to float32",
        )
    is_copied = takes_ids and ops.name != "numpy" and isinstance(given, np.ndarray)
    if is_copied and type(layers[0]) is Embedding:  # a GPU would report them later
        check_ids(given, layers[0].rows)
    return ops._accept(given, dtype)


def accept_gradient(dy: Array, y: Array, ops: Ops, layers: Sequence[Layer]) -> Array:
    """Return the gradient of the output `y` of `layers` in the form that their kernels need."""
    on_host = ops.name == "numpy" and type(dy) is type(y) is ops.xp.ndarray
    if on_host and dy.dtype == y.dtype and dy.shape == y.shape and dy.flags.c_contiguous:
        return dy
    ops._use_device()
    if not layers or not is_builtin(layers[-1]):  # a custom layer may define its own form
        return move_to_backend(dy, ops)
    dy = ops._as_array(dy)
    if not has_real_dtype(dy) and y.dtype.kind != "c":
        raise _reject_gradient(dy, y)
    if dy.size != y.size:
        try:
            dy = ops.xp.broadcast_to(ops._accept(dy), y.shape)
        except ValueError:
            raise _reject_gradient(dy, y) from None
    is_padded = ops.fuses_glue and type(dy) is type(y) and dy.strides == y.strides
    if is_padded and dy.dtype == y.dtype and not y.flags.c_contiguous:  # see `padded_logits`
        return dy
    return ops._accept(dy, y.dtype)


def _reject_gradient(dy: Array, y: Array) -> ShapeError:
    return ShapeError(
        f"expected a gradient of real numbers with the output's shape {y.shape}, got {dy.dtype} "
        f"of shape {dy.shape}",
        where="backward",
        remedy="pass the gradient of the loss with respect to the output of this forward pass",
    )


def move_to_backend(value: Array, ops: Ops) -> Array:
    """Copy an array between host and device if necessary. Return any other value unchanged."""
    is_array = isinstance(value, np.ndarray) or is_cupy(value)
    if is_array and not isinstance(value, ops.xp.ndarray):
        return ops._accept(value)
    return value


def has_real_dtype(array: Array) -> bool:
    """Return whether an array holds booleans, integers or floats."""
    return array.dtype.kind in "fiub" or array.dtype == BFLOAT16
