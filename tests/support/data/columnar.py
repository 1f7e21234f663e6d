"""Writes columnar files with encoded images."""

from __future__ import annotations

import gzip
import io
import json
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as arrow
import pytest
from pyarrow import ipc, parquet

pillow = pytest.importorskip("PIL.Image")
NAMES = ["zebra", "ant", "cat"]  # not in alphabetical order


def write(path: Path, columns: dict[str, Any], **features: Any) -> Path:
    """Write Parquet, an Arrow stream or JSONL, with the metadata of the datasets library."""
    path.parent.mkdir(parents=True, exist_ok=True)
    table = arrow.table(columns)
    if features:
        described = json.dumps({"info": {"features": features}})
        table = table.replace_schema_metadata({"huggingface": described})
    if path.suffix == ".parquet":
        parquet.write_table(table, path, row_group_size=5)
    elif path.suffix == ".arrow":
        with ipc.new_stream(str(path), table.schema) as writer:
            writer.write_table(table, max_chunksize=5)
    else:
        text = "".join(json.dumps(row) + "\n" for row in table.to_pylist()).encode()
        path.write_bytes(gzip.compress(text) if path.suffix == ".gz" else text)
    return path


def encoded(images: np.ndarray) -> list[dict[str, Any]]:
    cells = []
    for image in images:
        pillow.fromarray(image).save(file := io.BytesIO(), "PNG")
        cells.append({"bytes": file.getvalue(), "path": None})
    return cells


def photos(path: Path, count: int = 12) -> tuple[Path, np.ndarray, np.ndarray]:
    images = np.random.default_rng(0).integers(0, 256, (count, 6, 8, 3), np.uint8)
    labels = np.arange(count) % 3
    columns = {"img": encoded(images), "kind": labels, "image_id": [f"p{n}" for n in range(count)]}
    features = {"img": {"_type": "Image"}, "kind": {"_type": "ClassLabel", "names": NAMES}}
    return write(path, columns | {"site": ["a", "b"] * (count // 2)}, **features), images, labels
