"""Writes sharded safetensors files one tensor at a time; the library needs all at once."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import torch

from mpidl.adapter.tensors import host_bytes
from mpidl.base.files.weight_index import INDEX

WEIGHTS = "model.safetensors"
_CODES = {
    torch.float64: "F64",
    torch.float32: "F32",
    torch.float16: "F16",
    torch.bfloat16: "BF16",
    torch.int64: "I64",
    torch.int32: "I32",
    torch.int16: "I16",
    torch.int8: "I8",
    torch.uint8: "U8",
    torch.bool: "BOOL",
    torch.complex64: "C64",
}


def write_shards(
    folder: Path, planned: Mapping[str, Any], tensors: Iterable[tuple[str, Any]], limit: int
) -> int:
    """Write a model's weights, with an index if they need several files; return the file count.

    Args:
        planned: Meta tensors with the names, shapes and dtypes of `tensors`.
        tensors: Each name and its values, in any order.
        limit: The maximum bytes of the tensors in a file. A larger tensor gets a file of its own.
    """
    shards: list[dict[str, Any]] = []
    free = 0
    for name, tensor in planned.items():
        if not shards or tensor.nbytes > free:
            shards.append({})
            free = limit
        shards[-1][name] = tensor
        free -= tensor.nbytes
    count, places = len(shards), dict[str, tuple[str, int]]()
    files = [f"model-{n + 1:05}-of-{count:05}.safetensors" for n in range(count)]
    files = files if count > 1 else [WEIGHTS]
    for file, shard in zip(files, shards, strict=True):
        places |= {name: (file, at) for name, at in _write_header(folder / file, shard).items()}
    if count > 1:
        index = {
            "metadata": {"total_size": sum(tensor.nbytes for tensor in planned.values())},
            "weight_map": {name: file for name, (file, _) in sorted(places.items())},
        }
        (folder / f"{WEIGHTS}{INDEX}").write_text(json.dumps(index, indent=2) + "\n")
    for name, tensor in tensors:
        assert (tensor.shape, tensor.dtype) == (planned[name].shape, planned[name].dtype), name
        file, offset = places.pop(name)
        with open(folder / file, "r+b") as output:
            output.seek(offset)
            output.write(host_bytes(tensor).data)
    assert not places, list(places)
    return count


def _write_header(path: Path, tensors: Mapping[str, Any]) -> dict[str, int]:
    """Create a safetensors file without its data, and return the byte offset of each tensor."""
    header: dict[str, Any] = {"__metadata__": {"format": "pt"}}
    starts, end = {}, 0
    # The format allows no padding, so only this order aligns each tensor to its element size.
    for name, tensor in sorted(tensors.items(), key=lambda item: -item[1].element_size()):
        starts[name], end = end, end + tensor.nbytes
        header[name] = {"dtype": _CODES[tensor.dtype], "shape": list(tensor.shape)}
        header[name]["data_offsets"] = [starts[name], end]
    encoded = json.dumps(header).encode()
    encoded += b" " * (-len(encoded) % 8)
    path.write_bytes(len(encoded).to_bytes(8, "little") + encoded)
    return {name: 8 + len(encoded) + start for name, start in starts.items()}
