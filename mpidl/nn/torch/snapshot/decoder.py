"""Rebuild a value from snapshot nodes, which may come from an untrusted file."""

from __future__ import annotations

import enum
import math
import os
import re
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import ml_dtypes
import numpy as np
import torch
from numpy.typing import NDArray

from mpidl.nn.torch.snapshot import generators, nodes
from mpidl.nn.torch.snapshot.known import KnownCode, base_of, loaded_class
from mpidl.nn.torch.snapshot.nodes import Node

_TYPE_CODE = re.compile(r"[<>|][biufcmMSU]\d{1,9}(\[\w{1,12}\])?")


def _numpy_dtype(name: str) -> np.dtype[Any]:
    if _TYPE_CODE.fullmatch(name):
        return np.dtype(name)
    extension = vars(ml_dtypes).get(name)
    if not (isinstance(extension, type) and issubclass(extension, np.generic)):
        raise ValueError(f"unknown dtype {name!r}")
    return np.dtype(extension)


def _torch_constant(name: str, kind: type) -> Any:
    constant = vars(torch).get(name)
    if not isinstance(constant, kind):
        raise ValueError(f"unknown {kind.__name__} {name!r}")
    return constant


_ATOMS: dict[str, Callable[[bytes], Any]] = {
    "bytes": bytes,
    "bytearray": bytearray,
    "int": lambda data: int(data, 16),
    "str": lambda data: data.decode("utf-8", "surrogatepass"),
    "path": lambda data: Path(os.fsdecode(data)),
    "torch.dtype": lambda data: _torch_constant(data.decode(), torch.dtype),
    "torch.device": lambda data: torch.device(data.decode()),
    "numpy.dtype": lambda data: _numpy_dtype(data.decode()),
    "ellipsis": lambda data: Ellipsis,
}


class NodeDecoder:
    """Decodes one value. Each byte array is used once, so memory is bounded by the input.

    Args:
        device: Device for tensors that were not on the CPU; None leaves them on the CPU.
    """

    def __init__(self, arrays: Sequence[NDArray[np.uint8]], known: KnownCode, device: Any) -> None:
        self._arrays = dict(enumerate(arrays))
        self._known, self._device = known, device
        self._done: list[Any] = []
        self._builders: dict[type, Callable[[Any], Any]] = {
            nodes.Sequence: self._sequence,
            nodes.Mapping: self._mapping,
            nodes.ArrayNode: self._array,
            nodes.TensorNode: self._tensor,
            nodes.Sparse: self._sparse,
            nodes.Instance: self._instance,
            nodes.Generator: lambda node: generators.create(self.decode(node.state)),
            nodes.CodeNode: lambda node: known.resolve(node.name),
        }

    def decode(self, node: Node) -> Any:
        """Return the value of a node."""
        if isinstance(node, nodes.Atom):
            return _ATOMS[node.kind](node.data)
        if isinstance(node, nodes.Alias):
            return self._done[node.index]
        if type(node) not in self._builders:
            return node
        value = self._builders[type(node)](node)
        self._done.append(value)
        return value

    def _sequence(self, node: nodes.Sequence) -> Any:
        items = [self.decode(item) for item in node.items]
        kind = torch.Size if node.kind == "Size" else nodes.SEQUENCES[node.kind]
        if kind in (range, slice, complex):
            return kind(*items)
        return deque(items, node.limit) if kind is deque else kind(items)

    def _mapping(self, node: nodes.Mapping) -> Any:
        mapping = nodes.MAPPINGS[node.kind]()
        for stored_key, item in node.items:
            key = self.decode(stored_key)
            mapping[key] = self.decode(item)
        factory = self.decode(node.factory)
        if isinstance(mapping, defaultdict):
            mapping.default_factory = factory
        return self._with_attributes(mapping, node.attributes)

    def _with_attributes(self, value: Any, attributes: dict[str, Node]) -> Any:
        for name, stored in attributes.items():
            if hasattr(value, "__dict__") and name not in getattr(value, "__slots__", ()):
                vars(value)[name] = self.decode(stored)
            else:
                object.__setattr__(value, name, self.decode(stored))
        return value

    def _instance(self, node: nodes.Instance) -> Any:
        cls: Any = (
            loaded_class(node.module, node.name) if node.module else self._known.resolve(node.name)
        )
        base: Any = base_of(cls) if isinstance(cls, type) else None
        if base is None:
            raise ValueError(f"the program has not defined the class {node.module}.{node.name}")
        content = self.decode(node.content)
        if base is enum.Enum:
            return cls.__members__[content]
        if base is not object and not isinstance(content, list | dict):
            raise ValueError(f"a {node.name} has no items")
        value = tuple.__new__(cls, content) if base is tuple else base.__new__(cls)
        if base is list:
            list.extend(value, content)
        elif issubclass(base, dict):
            for key, item in content.items():
                base.__setitem__(value, key, item)
        return self._with_attributes(value, node.attributes)

    def _bytes(self, index: int, shape: list[int], itemsize: int) -> NDArray[np.uint8]:
        raw = self._arrays.pop(index)
        if raw.dtype != np.uint8 or raw.shape != (math.prod(shape) * itemsize,):
            raise ValueError(f"array {index} does not match the shape {tuple(shape)}")
        return raw

    def _array(self, node: nodes.ArrayNode) -> Any:
        dtype = _numpy_dtype(node.dtype)
        raw = self._bytes(node.index, node.shape, dtype.itemsize)
        array = raw.copy().view(dtype).reshape(node.shape)
        if node.scalar:
            return array[()]
        return array.T if node.transposed else array

    def _tensor(self, node: nodes.TensorNode) -> Any:
        dtype = _torch_constant(node.dtype, torch.dtype)
        if node.dtype.startswith(("qint", "quint")):
            raise ValueError("quantized tensors are not supported")
        raw = self._bytes(node.index, node.shape, dtype.itemsize)
        # PyTorch's allocator aligns the copy like the original, which vectorized kernels depend on.
        flat = torch.empty(math.prod(node.shape), dtype=dtype, device="cpu")
        flat.view(torch.uint8).copy_(torch.from_numpy(np.require(raw, requirements="W")))
        axes = [node.order.index(axis) for axis in range(len(node.shape))]
        tensor = flat.view(node.shape).permute(axes).detach()
        if node.accelerated and self._device is not None:
            tensor = tensor.to(self._device)
        if node.parameter:
            return torch.nn.Parameter(tensor, node.requires_grad)
        return tensor.requires_grad_(node.requires_grad)

    def _sparse(self, node: nodes.Sparse) -> Any:
        layout = _torch_constant(node.layout, torch.layout)
        parts = [self._tensor(part) for part in node.parts]
        if layout == torch.sparse_coo:
            return torch.sparse_coo_tensor(
                *parts, node.shape, is_coalesced=node.coalesced, check_invariants=True
            )
        return torch.sparse_compressed_tensor(
            *parts, node.shape, layout=layout, check_invariants=True
        )
