"""Reads the JSON files beside a model's weights: the index of their shards, and configurations."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from mpidl.errors import CheckpointError

MAX_CONFIG = 32 << 20  # bytes of a JSON file; the index of a large model has several MiB
INDEX = ".index.json"  # appended to the name of a weights file that is stored in shards


def list_shards(path: Path) -> list[Path]:
    """Return the files that the index of sharded weights names, or `[path]` for any other file.

    Raises:
        CheckpointError: The index is invalid, or one of its files is missing.
    """
    if not path.name.endswith(INDEX):
        return [path]
    places = read_json_config(path).get("weight_map")
    names = sorted(set(map(str, places.values()))) if isinstance(places, dict) else []
    suffix = Path(path.name.removesuffix(INDEX)).suffix
    for name in names or [""]:
        if "/" in name or not name.endswith(suffix) or not (path.parent / name).is_file():
            raise CheckpointError(
                f"weight_map must name {suffix} files in the same folder, but names {name!r}",
                file=path,
                remedy="download or copy all shards of the model",
            )
    return [path.with_name(name) for name in names]


def read_json_config(path: Path, kind: type = dict) -> Any:
    """Read a Hugging Face configuration file. Return an empty `kind` if it does not exist.

    Raises:
        CheckpointError: The file exists but cannot be parsed.
    """
    try:
        if not path.is_file():
            return kind()
        if path.stat().st_size > MAX_CONFIG:
            raise ValueError(f"it is larger than {MAX_CONFIG:,} bytes")
        settings = json.loads(path.read_text("utf-8"))
    except (OSError, ValueError, RecursionError) as error:
        raise CheckpointError(
            f"the file cannot be read: {error}",
            file=path,
            remedy="download it again; this configuration file is needed to load the weights in "
            "the same folder",
        ) from error
    return settings if isinstance(settings, kind) else kind()
