"""Compares the replicas of a model, and averages their running statistics."""

from __future__ import annotations

import zlib

import msgspec
import numpy as np

from mpidl.assembly.handbuilt.layers import describe_layer
from mpidl.assembly.handbuilt.normalization import Normalization
from mpidl.collectives import all_reduce
from mpidl.comm.activity import numbers_in_world
from mpidl.comm.context import Context
from mpidl.comm.hangs.missing_ranks import format_rank_list
from mpidl.nn import Dropout, Model
from mpidl.nn.layer import is_builtin

LISTED_NAMES = 5


def average_local_statistics(model: Model, context: Context) -> None:
    """Average per-rank running statistics if the model is connected to these ranks. Collective."""
    ranks = model.runtime._ranks
    is_connected = ranks is not None and ranks.world == numbers_in_world(context.comm)
    is_needed = is_connected and any(layer.state_differs for layer in model.walk())
    if all(context.allgather_object(is_needed, bool)):
        all_reduce(model.parameters.statistics, comm=context, op="mean", name="running statistics")


def checksum_parameters(model: Model) -> dict[str, int]:
    """Return a checksum of each parameter and state that this rank's flat buffers hold."""
    parameters = model.parameters
    checksums = {}
    for slots, buffer in (
        (parameters.slots, parameters.values),
        (parameters.state_slots, parameters.state),
    ):
        host = model.ops.to_host(buffer)
        for name, slot in slots.items():
            checksums[name] = checksum_array(host[slot.start : slot.stop])
    return checksums


def checksum_normalization(normalization: Normalization | None) -> dict[str, int]:
    """Return a checksum of each field's scaling, and of the fitted transforms."""
    if normalization is None:
        return {}
    spec = normalization._units.spec
    parts: dict[str, object] = {}
    for role, fields in (("input", spec.features), ("target", spec.target.fields)):
        for field in fields:
            scaling = field.mean, field.std, field.missing, field.log or None
            parts[f"the normalization of the {role} {field.name!r}"] = scaling
    if spec.transforms:
        parts["the fitted transforms"] = spec.transforms
    return {name: zlib.crc32(msgspec.msgpack.encode(part)) for name, part in parts.items()}


def checksum_model(model: Model, normalization: Normalization | None) -> dict[str, int]:
    """Return checksums that are equal on two ranks if both have the same model."""
    checksums = checksum_parameters(model) | checksum_normalization(normalization)
    for layer in model.walk():
        # Dropout changes no prediction, and a custom layer may store its rank.
        if is_builtin(layer) and not isinstance(layer, Dropout):
            stored = describe_layer(layer, lambda inner: inner.number)
            checksums[f"the layer {layer.name}"] = zlib.crc32(msgspec.msgpack.encode(stored))
    return checksums


def checksum_array(array: np.ndarray) -> int:
    """Return the CRC-32 of a host array's elements in C order."""
    return zlib.crc32(np.ascontiguousarray(array).reshape(-1).view(np.uint8).data)


def describe_differences(checksums: dict[str, int], context: Context) -> str:
    """Return the arrays and the ranks that differ from rank 0, or "". Collective."""
    first = context.bcast_object(checksums, dict[str, int])
    local = [name for name in first | checksums if first.get(name) != checksums.get(name)]
    by_rank = context.allgather_object(local[: LISTED_NAMES + 1], list[str])
    ranks = [rank for rank, names in enumerate(by_rank) if names]
    if not ranks:
        return ""
    names = list(dict.fromkeys(name for names in by_rank for name in names))
    more = " and more" if len(names) > LISTED_NAMES else ""
    listed = ", ".join(names[:LISTED_NAMES])
    return f"rank 0 differs from {format_rank_list(ranks)} in {listed}{more}"
