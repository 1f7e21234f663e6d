"""Save nested Python and PyTorch state as bytes, and restore it with its types.

Supported values are None, numbers, strings, bytes, paths, dtypes and devices; dense and sparse
tensors and NumPy arrays; random generators; list, tuple, set, frozenset, deque, range, slice, dict,
OrderedDict, Counter, defaultdict and namespaces; enum members and named tuples. Functions, classes,
dataclasses and subclasses of dict and list must occur in the program's initial state (`KnownCode`).
An object that occurs twice is restored as one object. An instance of a subclass of a number or
string is restored as its base class.
"""

from __future__ import annotations

import enum
import math
import os
import re
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from pathlib import Path, PosixPath
from typing import Any

import ml_dtypes
import msgspec
import numpy as np
import torch
from numpy.typing import NDArray

from mpidl.adapter.memory import populate_pages
from mpidl.adapter.snapshot import nodes
from mpidl.adapter.snapshot.known import KnownCode, base_of, loaded_class
from mpidl.adapter.snapshot.nodes import Node
from mpidl.adapter.tensors import host_bytes
from mpidl.base.files.decoding import decode_msgpack
from mpidl.base.patches import private
from mpidl.base.usercode import generators
from mpidl.base.usercode.inspection import (
    attributes_of,
    is_a,
    is_function_or_class,
    items_of,
    plain_scalar,
    set_attribute,
    uses_itself_as_dict,
)
from mpidl.errors import UNDECODABLE, CheckpointError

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
    """Return the name of a PyTorch dtype or layout without the prefix "torch."."""
    return str(constant).removeprefix("torch.")


def dtype_name(dtype: np.dtype[Any]) -> str:
    """Return a NumPy dtype's type code, such as "<f4", or the name of a type like bfloat16."""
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
    if is_a(value, np.dtype) and _is_flat(value):
        return nodes.Atom("numpy.dtype", dtype_name(value).encode())
    return nodes.Atom("ellipsis", b"") if value is Ellipsis else None


def _is_inline(value: Any) -> bool:
    kind = type(value)
    if kind is int:
        return bool(-(1 << 63) <= value < 1 << 64)
    return value is None or kind is bool or kind is float or (kind is str and value.isascii())


_BUILTINS = KnownCode()


class NodeEncoder:
    """Encodes one nested value as a tree of nodes and a list of byte arrays.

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
        if _is_inline(value) or _is_inline(value := plain_scalar(value)):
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
        if is_a(value, torch.Tensor):
            return self._tensor(value, path)
        if kind is np.ndarray or is_a(value, np.generic):
            return self._array(value, path)
        if kind is torch.Size or nodes.SEQUENCES.get(kind.__name__) is kind:
            return self._sequence(value, path)
        if nodes.MAPPINGS.get(kind.__name__) is kind:
            return self._mapping(value, path)
        if generators.can_create(value):
            return nodes.Generator(self.encode(generators.state_of(value), path))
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
        if base is None and generators.kind_of(value):
            remedy = "use a standard generator, or pass this one to State as a separate argument"
            raise _rejected(path, f"a custom random generator of type {cls.__qualname__}", remedy)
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
        if uses_itself_as_dict(value):
            raise _rejected(
                path, f"a {name}, because it uses itself as its __dict__", "store dict(value)"
            )
        items = dict(items_of(value))
        plain = None if base is object else items if is_a(value, dict) else list(items.values())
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
            parts = [private.sparse_indices(sparse), private.sparse_values(sparse)]
        else:
            parts = [getattr(sparse, name)() for name in (*_SPARSE_INDICES[value.layout], "values")]
        coalesced = value.is_sparse and value.is_coalesced()
        encoded = [self._dense(part) for part in parts]
        return nodes.Sparse(torch_name(value.layout), list(value.shape), encoded, coalesced)

    def _dense(self, value: Any) -> nodes.TensorNode:
        # Kernels sum in memory order, so a bitwise resume needs the memory format too.
        order = list(range(value.dim()))
        stored = value.detach()
        if not value.is_contiguous():
            order.sort(key=lambda axis: -value.stride(axis))
            stored = stored.permute(order)
        self.arrays.append(host_bytes(stored))
        return nodes.TensorNode(
            len(self.arrays) - 1,
            torch_name(value.dtype),
            list(stored.shape),
            order,
            accelerated=value.device.type != "cpu",
            requires_grad=value.is_leaf and value.requires_grad,
            parameter=isinstance(value, torch.nn.Parameter),
        )


class _Probe(NodeEncoder):
    """Finds out whether a value can be encoded, without copying its tensors."""

    def __init__(self, is_excluded: Callable[[Any], bool], known: KnownCode) -> None:
        super().__init__(known)
        self._is_excluded = is_excluded

    def _compound(self, value: Any, path: str) -> Node:
        if self._is_excluded(value):
            raise _rejected(path, "an excluded object")
        return super()._compound(value, path)

    def _dense(self, value: Any) -> nodes.TensorNode:
        return nodes.TensorNode(0, "", [], [])


def can_encode(
    value: Any, is_excluded: Callable[[Any], bool] = lambda _: False, *, with_code: bool = False
) -> bool:
    """Return whether a value can be encoded and has no part for which `is_excluded` is true.

    Args:
        with_code: Accept the functions and classes that the value refers to.
    """
    if _is_inline(value):
        return True
    try:
        _Probe(is_excluded, KnownCode(value) if with_code else _BUILTINS).encode(value, "")
    except Exception:
        return False
    return True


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


class DonatedBytes(np.ndarray[Any, np.dtype[np.uint8]]):
    """Bytes in PyTorch's memory, which the last tensor that is decoded from them takes over."""

    owner: torch.Tensor
    uses = 0

    @classmethod
    def allocate(cls, size: int, uses: int) -> DonatedBytes:
        """Return uninitialized bytes that will be decoded `uses` times."""
        owner = torch.empty(size, dtype=torch.uint8, device="cpu")
        array = host_bytes(owner).view(cls)
        populate_pages(array)  # all ranks at once; within broadcasts, they would take turns
        array.owner = owner
        array.uses = uses
        return array


class NodeDecoder:
    """Decodes a tree of nodes and its byte arrays into a value; the inverse of `NodeEncoder`.

    Each byte array may be used only once, so memory use is bounded by the size of the input.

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
            set_attribute(value, name, self.decode(stored))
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
            raise ValueError(f"the saved content of a {node.name} is not a list or dict")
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
        if isinstance(raw, DonatedBytes):
            raw.uses -= 1
        return raw

    def _array(self, node: nodes.ArrayNode) -> Any:
        dtype = _numpy_dtype(node.dtype)
        raw = self._bytes(node.index, node.shape, dtype.itemsize)
        array = np.array(raw).view(dtype).reshape(node.shape)
        if node.scalar:
            return array[()]
        return array.T if node.transposed else array

    def _tensor(self, node: nodes.TensorNode) -> Any:
        dtype = _torch_constant(node.dtype, torch.dtype)
        if node.dtype.startswith(("qint", "quint")):
            raise ValueError("quantized tensors are not supported")
        raw = self._bytes(node.index, node.shape, dtype.itemsize)
        # PyTorch's allocator aligns the result like the original, as vectorized kernels require.
        if isinstance(raw, DonatedBytes) and raw.uses == 0 and raw.size:
            flat = raw.owner.view(dtype)
        else:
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


Bytes = NDArray[np.uint8]
_MALFORMED = (
    *UNDECODABLE,
    *(ValueError, TypeError, LookupError, AttributeError, RuntimeError, OverflowError),
)


def encode_parts(value: Any, path: str, known: KnownCode | None = None) -> list[Bytes]:
    """Encode a value as byte arrays: one for its structure, then one per tensor or NumPy array.

    The arrays share memory with contiguous CPU tensors of the value.

    Args:
        path: Name of the value in error messages, such as "scheduler".
        known: The functions and classes that the value may refer to.

    Raises:
        CheckpointError: The value contains an object that cannot be serialized; `where` is its
            path.
    """
    encoder = NodeEncoder(known or _BUILTINS)
    tree = msgspec.msgpack.encode(encoder.encode(value, path))
    return [np.frombuffer(tree, np.uint8), *encoder.arrays]


def decode_parts(
    parts: Sequence[Bytes], path: str, known: KnownCode | None = None, device: Any = None
) -> Any:
    """Decode the result of `encode_parts`. The value shares memory only with `DonatedBytes`.

    Args:
        path: Name of the value in error messages.
        known: The functions and classes that the value may refer to.
        device: Device for tensors that were not on the CPU; None leaves them on the CPU.

    Raises:
        CheckpointError: The bytes are malformed, or refer to a function or class that is not in
            `known`.
    """
    try:
        tree: nodes.Node = decode_msgpack(parts[0].tobytes(), nodes.Node)
        return NodeDecoder(parts[1:], known or _BUILTINS, device).decode(tree)
    except _MALFORMED as error:
        raise _unreadable(path, error) from error


def encode(value: Any, path: str, known: KnownCode | None = None) -> Bytes:
    """Encode a value as a single byte array, which is a copy; see `encode_parts`."""
    tree, *arrays = encode_parts(value, path, known)
    packed = nodes.Packed(tree.tobytes(), [array.data for array in arrays])
    return np.frombuffer(msgspec.msgpack.encode(packed), np.uint8)


def decode(raw: Bytes, path: str, known: KnownCode | None = None, device: Any = None) -> Any:
    """Decode the byte array that `encode` returned; see `decode_parts` for the arguments."""
    try:
        packed = decode_msgpack(raw.tobytes(), nodes.Packed)
    except UNDECODABLE as error:
        raise _unreadable(path, error) from error
    parts = [np.frombuffer(part, np.uint8) for part in (memoryview(packed.tree), *packed.arrays)]
    return decode_parts(parts, path, known, device)


def _unreadable(path: str, error: BaseException) -> CheckpointError:
    return CheckpointError(
        f"cannot restore the saved value: {type(error).__name__}: {error}",
        where=path,
        remedy="restore with the program that saved it, or use an earlier checkpoint",
    )
