"""The serialized form of saved state: a tree of typed MessagePack nodes, and flat byte arrays.

The bytes of tensors and arrays are kept outside the tree, so that large ones are not copied.
"""

from __future__ import annotations

import argparse
import types
from collections import Counter, OrderedDict, defaultdict, deque
from typing import Annotated, Any, TypeAlias

import msgspec

Index = Annotated[int, msgspec.Meta(ge=0)]
Shape = Annotated[list[Index], msgspec.Meta(max_length=64)]

SEQUENCES: dict[str, Any] = {
    kind.__name__: kind for kind in (list, tuple, set, frozenset, deque, range, slice, complex)
}
MAPPINGS: dict[str, Any] = {
    kind.__name__: kind
    for kind in (dict, OrderedDict, Counter, defaultdict, types.SimpleNamespace, argparse.Namespace)
}
# Classes that a snapshot may name without the program having offered them, as in defaultdict(list)
BUILTIN_CLASSES: dict[str, Any] = {
    f"builtin {kind.__name__}": kind
    for kind in (bool, int, float, complex, str, bytes, list, tuple, set, dict, deque, Counter)
}


class _Node(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    pass


class Atom(_Node, tag="atom"):
    """A value that is fully described by a byte string, such as a path or a dtype."""

    kind: str
    data: bytes


class Sequence(_Node, tag="sequence"):
    """A serialized list, tuple, set or similar container. `limit` is the `maxlen` of a deque."""

    kind: str
    items: list[Node]
    limit: Index | None = None


class Mapping(_Node, tag="mapping"):
    """A serialized dict, namespace or similar mapping.

    Attributes:
        factory: The `default_factory` of a defaultdict.
        attributes: Instance attributes, such as the `_metadata` of a `state_dict`.
    """

    kind: str
    items: list[tuple[Node, Node]]
    factory: Node = None
    attributes: dict[str, Node] = {}


class ArrayNode(_Node, tag="array"):
    """A serialized NumPy array or scalar. `index` identifies the byte array with its data."""

    index: Index
    dtype: str
    shape: Shape
    scalar: bool = False
    transposed: bool = False


class TensorNode(_Node, tag="tensor"):
    """A serialized dense tensor. `index` identifies the byte array with its data.

    Attributes:
        shape: Sizes of the axes in memory order.
        order: The tensor's axes in memory order, outermost first.
        accelerated: The tensor was not on the CPU.
    """

    index: Index
    dtype: str
    shape: Shape
    order: Shape
    accelerated: bool = False
    requires_grad: bool = False
    parameter: bool = False


class Sparse(_Node, tag="sparse"):
    """A sparse tensor: its index tensors followed by its values."""

    layout: str
    shape: Shape
    parts: list[TensorNode]
    coalesced: bool = False


class Generator(_Node, tag="generator"):
    """A random number generator; see `generators.state_of`."""

    state: Node


class CodeNode(_Node, tag="code"):
    """A reference to a function or class, stored as its name in the `KnownCode` allowlist."""

    name: str


class Instance(_Node, tag="instance"):
    """An enum member, named tuple, dataclass, or instance of a subclass of dict or list.

    Attributes:
        module: Module of the class; "" if `name` refers to the `KnownCode` of the program.
        content: The name of the enum member, or the items of the container.
    """

    module: str
    name: str
    content: Node
    attributes: dict[str, Node] = {}


class Alias(_Node, tag="alias"):
    """A reference to an object that was already serialized; `index` is its post-order position."""

    index: Index


Node: TypeAlias = (
    bool
    | int
    | float
    | str
    | Atom
    | Sequence
    | Mapping
    | ArrayNode
    | TensorNode
    | Sparse
    | Generator
    | CodeNode
    | Instance
    | Alias
    | None
)


class Packed(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """A serialized value: its node tree and its byte arrays, in one message."""

    tree: bytes
    arrays: list[memoryview]
