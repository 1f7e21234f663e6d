"""Summarizes the attributes that a file cannot hold, to verify that a constructor restores them."""

from __future__ import annotations

import sys
import zlib
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from types import ModuleType

import numpy as np

from mpidl import nn
from mpidl.base.environment import ACCEPT_FILES
from mpidl.base.usercode import generators, inspection
from mpidl.base.usercode.local import is_installed
from mpidl.checkpoint.file.network import StoredNetwork
from mpidl.errors import CheckpointError

MAX_VALUES = 10_000  # within one attribute
MAX_ELEMENTS = 1 << 16  # of an array, evenly spaced
TOLERANCE = 1e-5  # another machine may round differently


def _is_from_library(value: object) -> bool:
    file = getattr(sys.modules.get(type(value).__module__), "__file__", None)
    return file is not None and is_installed(Path(file))


def _list_numbers(root: object) -> Iterator[object]:
    """Yield the numbers and arrays within a value, and a number for each string and function."""
    queue, seen = [root], set()
    for value in islice(queue, MAX_VALUES):
        if isinstance(value, np.ndarray | np.number | int | float | complex):
            yield value
        elif isinstance(value, str | np.ufunc) or inspection.is_function_or_class(value):
            name = value if isinstance(value, str) else getattr(value, "__name__", "")
            yield zlib.crc32(name.encode(errors="replace")) / 2**32
            queue += inspection.captured_by(value).values()
        elif isinstance(value, nn.Layer | ModuleType) or generators.kind_of(value):
            continue  # a generator advances in training, and only adds noise
        elif id(value) not in seen:
            seen.add(id(value))
            if isinstance(value, set | frozenset):  # their order varies between processes
                yield len(value)
            elif inspection.container_base(value) is not None:
                queue += (item for _, item in islice(inspection.items_of(value), MAX_VALUES))
            else:
                # A library's private attributes are caches, and change with its version.
                attributes = sorted(inspection.attributes_of(value).items())
                hidden = "_" if _is_from_library(value) else "__"
                queue += (item for name, item in attributes if not name.startswith(hidden))


def summarize_value(value: object) -> tuple[float, float]:
    """Return two weighted sums of the numbers in a value: with and without their signs."""
    signed = total = 0.0
    for number, array in enumerate(map(np.asarray, _list_numbers(value))):
        if array.dtype.kind in "biufc":
            chosen = array.flat[:: 1 + array.size // MAX_ELEMENTS].astype(complex)
            # The logarithm keeps one large number from hiding the others.
            terms = np.arcsinh(np.nan_to_num(chosen.real + chosen.imag / 2))
            terms *= (2 + np.sin(number + np.arange(len(terms)))) / max(len(terms), 1)
            signed += float(terms.sum())
            total += float(abs(terms).sum())
    return signed, total


def require_restored_attributes(model: nn.Model, network: StoredNetwork) -> None:
    """Raise CheckpointError if a rebuilt layer has another value than the one that was saved."""
    if ACCEPT_FILES.value == "1" or tuple(model.input_shape) != network.input_shape:
        return
    for layer, stored in zip(model.walk(), network.layers, strict=False):
        for name, saved in stored.summaries.items() if layer.name == stored.name else ():
            actual = summarize_value(vars(layer).get(name))
            if not np.allclose(actual, saved, rtol=0, atol=TOLERANCE * saved[1]):
                raise CheckpointError(
                    f"the attribute {name} could not be saved, and the constructor gives it "
                    "another value than it had",
                    where=f"layer {stored.name} ({stored.class_name})",
                    remedy="keep it as numbers or NumPy arrays, without a leading underscore, and "
                    f"save again. If it does not affect the outputs, set {ACCEPT_FILES.name}=1",
                )
