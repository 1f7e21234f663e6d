"""Migrates dataset manifests from version 1 (mpidl 0.1.0) to version 3 (0.2.0).

A field's `meaning` becomes its `role`, and statistics gain a checksum. Per-channel and label
statistics are optional and stay absent. Shard files are unchanged, even if fields are renamed.
"""

from __future__ import annotations

import hashlib
import struct
from typing import Any, Literal

import msgspec

from mpidl.base.files.decoding import decode_tree
from mpidl.migrations import Tree

MAX_CLASSES = 1 << 20  # of version 3; a label with larger numbers has no classes


class Statistics(msgspec.Struct, forbid_unknown_fields=True):
    """Mean and standard deviation over all elements of a feature."""

    mean: float
    std: float


class Field(msgspec.Struct, forbid_unknown_fields=True):
    """One field of a sample."""

    dtype: str
    shape: tuple[int, ...]
    meaning: Literal["feature", "label", "other"]
    classes: int | None = None
    class_names: tuple[str, ...] | None = None
    statistics: Statistics | None = None


class Shard(msgspec.Struct, forbid_unknown_fields=True):
    """One shard file."""

    file: str
    samples: int
    bytes: int
    sha256: str


class Manifest(msgspec.Struct, forbid_unknown_fields=True):
    """manifest.json of version 1."""

    format: str
    version: Literal[1]
    layout: Literal["shards", "shared"]
    samples: int
    fields: dict[str, Field]
    shards: tuple[Shard, ...]


def migrate(tree: Tree) -> Tree:
    """Convert a version 1 manifest to version 3."""
    old = decode_tree(tree, Manifest)
    names = {name: plain_name(name) for name in old.fields}
    fields = {names[name]: _field(field) for name, field in old.fields.items()}
    manifest = {**msgspec.to_builtins(old), "version": 3, "fields": fields}
    if names.keys() != set(names.values()):  # the files keep the names
        datasets = {new: name for name, new in names.items()}
        manifest["shards"] = [{**shard, "datasets": datasets} for shard in manifest["shards"]]
    return manifest


def plain_name(name: str) -> str:
    """Replace "/" in a field name, which has been disallowed since 0.2.0."""
    return name.replace("/", ".")


def _field(field: Field) -> dict[str, Any]:
    countable = (field.classes or 0) <= MAX_CLASSES
    return {
        "dtype": field.dtype,
        "shape": field.shape,
        "role": field.meaning,
        "classes": field.classes if countable else None,
        "class_names": field.class_names if countable else None,
        "statistics": _statistics(field.statistics) if field.statistics else None,
    }


def _statistics(old: Statistics) -> dict[str, Any]:
    numbers = struct.pack("<2d", old.mean, old.std)
    checksum = hashlib.sha256(numbers).hexdigest()[:16]
    return {"mean": old.mean, "std": old.std, "checksum": checksum}
