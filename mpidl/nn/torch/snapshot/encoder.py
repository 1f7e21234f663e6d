"""Turn a value into snapshot nodes, and reject what could not be restored from them."""

from __future__ import annotations

import enum
import os
from collections import defaultdict, deque
from pathlib import PosixPath
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from mpidl.errors import CheckpointError
from mpidl.nn.torch.snapshot import generators, nodes
from mpidl.nn.torch.snapshot.known import (
    KnownCode,
    attributes_of,
    base_of,
    is_function_or_class,
    loaded_class,
)
from mpidl.nn.torch.snapshot.nodes import Node

MAX_DEPTH = 64
_SUPPORTED = (
    "store tensors, arrays, numbers, strings, random generators and standard containers of them, "
    "or give the object state_dict() and load_state_dict() methods that return and take these"
)
_AT_START = "put it into the state before training starts, or store a plain value such as its name"
_SPARSE_INDICES = {
    torch.sparse_csr: ("crow_indices", "col_indices"),
    torch.sparse_bsr: ("crow_indices", "col_indices"),
    torch.sparse_csc: ("ccol_indices", "row_indices"),
    torch.sparse_bsc: ("ccol_indices", "row_indices"),
}


def _rejected(path: str, what: str, remedy: str = _SUPPORTED) -> CheckpointError:
    return CheckpointError(f"cannot save {what}", where=path, remedy=remedy)


def torch_name(constant: Any) -> str:
    """Return the name of a dtype or layout in the module `torch`."""
    return str(constant).removeprefix("torch.")


def dtype_name(dtype: np.dtype[Any]) -> str:
    """Return the name of a NumPy dtype; extension types such as bfloat16 have no type code."""
    return dtype.name if dtype.isbuiltin == 2 else dtype.str


def _is_flat(dtype: np.dtype[Any]) -> bool:
    return dtype.isbuiltin == 2 or dtype.kind in "biufcmMSU"


def _atom(value: Any) -> nodes.Atom | None:
    kind = type(value)
    if kind is bytes or kind is bytearray:
        return nodes.Atom(kind.__name__, bytes(value))
    if kind is int:
        return nodes.Atom("int", hex(value).encode())
    if kind is str:
        return nodes.Atom("str", value.encode("utf-8", "surrogatepass"))
    if kind is PosixPath:
        return nodes.Atom("path", os.fsencode(value))
    if kind is torch.dtype:
        return nodes.Atom("torch.dtype", torch_name(value).encode())
    if kind is torch.device:
        return nodes.Atom("torch.device", str(value).encode())
    if isinstance(value, np.dtype) and _is_flat(value):
        return nodes.Atom("numpy.dtype", dtype_name(value).encode())
    return nodes.Atom("ellipsis", b"") if value is Ellipsis else None


def _is_inline(value: Any) -> bool:
    kind = type(value)
    if kind is int:
        return bool(-(1 << 63) <= value < 1 << 64)
    return value is None or kind is bool or kind is float or (kind is str and value.isascii())


class NodeEncoder:
    """Encodes one value.

    Attributes:
        arrays: The bytes of the tensors and arrays; views of the originals if possible.
    """

    def __init__(self, known: KnownCode) -> None:
        self.arrays: list[NDArray[np.uint8]] = []
        self._known = known
        self._open: set[int] = set()
        self._done: dict[int, tuple[int, Any]] = {}  # keeps objects alive, so that ids stay unique

    def encode(self, value: Any, path: str) -> Node:
        """Return the node of a value; `path` locates the value in error messages."""
        if _is_inline(value):
            return value  # type: ignore[no-any-return]
        if (atom := _atom(value)) is not None:
            return atom
        if id(value) in self._done:
            return nodes.Alias(self._done[id(value)][0])
        if id(value) in self._open:
            raise _rejected(path, "a container that contains itself", "remove the cycle")
        if len(self._open) >= MAX_DEPTH:
            raise _rejected(path, f"values nested more than {MAX_DEPTH} deep", "flatten them")
        self._open.add(id(value))
        node = self._compound(value, path)
        self._open.remove(id(value))
        self._done[id(value)] = len(self._done), value
        return node

    def _compound(self, value: Any, path: str) -> Node:
        kind = type(value)
        if isinstance(value, torch.Tensor):
            return self._tensor(value, path)
        if kind is np.ndarray or isinstance(value, np.generic):
            return self._array(value, path)
        if kind is torch.Size or nodes.SEQUENCES.get(kind.__name__) is kind:
            return self._sequence(value, path)
        if nodes.MAPPINGS.get(kind.__name__) is kind:
            return self._mapping(value, path)
        if generators.kind_of(value):
            try:
                return nodes.Generator(self.encode(generators.state_of(value), path))
            except TypeError as error:
                raise _rejected(path, f"this generator: {error}") from error
        if is_function_or_class(value):
            if not (name := self._known.name_of(value)):
                raise _rejected(path, f"the function or class {value.__qualname__}", _AT_START)
            return nodes.CodeNode(name)
        return self._instance(value, path)

    def _sequence(self, value: Any, path: str) -> Node:
        items = value
        if isinstance(value, range | slice):
            items = value.start, value.stop, value.step
        elif isinstance(value, complex):
            items = value.real, value.imag
        encoded = [
            item if _is_inline(item) else self.encode(item, f"{path}[{index}]")
            for index, item in enumerate(items)
        ]
        limit = value.maxlen if isinstance(value, deque) else None
        return nodes.Sequence(type(value).__name__, encoded, limit)

    def _mapping(self, value: Any, path: str) -> Node:
        items = [
            (self.encode(key, f"a key of {path}"), self.encode(item, f"{path}[{key!r}]"))
            for key, item in (value.items() if isinstance(value, dict) else ())
        ]
        factory = value.default_factory if isinstance(value, defaultdict) else None
        encoded = self.encode(factory, f"{path}.default_factory")
        return nodes.Mapping(type(value).__name__, items, encoded, self._attributes(value, path))

    def _attributes(self, value: Any, path: str) -> dict[str, Node]:
        return {
            name: self.encode(item, f"{path}.{name}") for name, item in attributes_of(value).items()
        }

    def _instance(self, value: Any, path: str) -> Node:
        cls = type(value)
        base = base_of(cls)
        if base is None:
            raise _rejected(path, f"an object of type {cls.__qualname__}")
        module, name = "", self._known.name_of(cls)
        if not name:
            module, name = cls.__module__, cls.__qualname__
            if loaded_class(module, name) is not cls:
                raise _rejected(path, f"an object of type {name}", _AT_START)
        if base is enum.Enum:
            if value.name not in cls.__members__:
                raise _rejected(path, f"a combination of {name} flags", "store its value")
            return nodes.Instance(module, name, self.encode(value.name, path))
        if getattr(value, "__dict__", None) is value:
            raise _rejected(path, f"a {name}, which is its own __dict__", "store dict(value)")
        content = None if base is object else list(value)
        plain = dict(dict.items(value)) if base is dict else content
        if base is not dict and isinstance(value, dict):
            plain = dict(value.items())  # in the order of the OrderedDict
        encoded = self.encode(plain, path)
        return nodes.Instance(module, name, encoded, self._attributes(value, path))

    def _array(self, value: Any, path: str) -> Node:
        array = np.asarray(value)
        if not _is_flat(array.dtype):
            raise _rejected(path, f"an array of dtype {array.dtype}", "store a list or dict")
        transposed = array.flags.f_contiguous and not array.flags.c_contiguous
        stored = array.T if transposed else array
        self.arrays.append(np.ascontiguousarray(stored).reshape(-1).view(np.uint8))
        scalar = isinstance(value, np.generic)
        dtype = dtype_name(array.dtype)
        return nodes.ArrayNode(len(self.arrays) - 1, dtype, list(stored.shape), scalar, transposed)

    def _tensor(self, value: Any, path: str) -> Node:
        if torch.nn.parameter.is_lazy(value):
            remedy = "run one forward pass first, so that lazy modules create their parameters"
            raise _rejected(path, "an uninitialized tensor", remedy)
        if type(value) not in (torch.Tensor, torch.nn.Parameter):
            what = f"a tensor of the subclass {type(value).__qualname__}"
            raise _rejected(path, what, "store a plain torch.Tensor")
        for kind in ("meta", "quantized", "nested", "mkldnn"):
            if getattr(value, f"is_{kind}"):
                raise _rejected(path, f"a {kind} tensor", "store a dense or sparse tensor")
        if value.layout == torch.strided:
            return self._dense(value)
        sparse = value.detach()
        if value.is_sparse:
            parts = [sparse._indices(), sparse._values()]
        else:
            parts = [getattr(sparse, name)() for name in (*_SPARSE_INDICES[value.layout], "values")]
        coalesced = value.is_sparse and value.is_coalesced()
        encoded = [self._dense(part) for part in parts]
        return nodes.Sparse(torch_name(value.layout), list(value.shape), encoded, coalesced)

    def _dense(self, value: Any) -> nodes.TensorNode:
        # Kernels sum in memory order, so a bitwise resume needs the memory format too.
        order = list(range(value.dim()))
        if not value.is_contiguous():
            order.sort(key=lambda axis: -value.stride(axis))
        stored = value.detach().resolve_conj().resolve_neg().permute(order).contiguous().cpu()
        flat = stored.as_strided((stored.numel(),), (1,))
        # Unlike `Tensor.numpy`, DLPack leaves the tensor resizable.
        self.arrays.append(np.from_dlpack(flat.view(torch.uint8)).view(np.uint8))
        return nodes.TensorNode(
            len(self.arrays) - 1,
            torch_name(value.dtype),
            list(stored.shape),
            order,
            accelerated=value.device.type != "cpu",
            requires_grad=value.is_leaf and value.requires_grad,
            parameter=isinstance(value, torch.nn.Parameter),
        )
