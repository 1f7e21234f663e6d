"""Fills a store of prediction results."""

from __future__ import annotations

import numpy as np

from mpidl.inference.results.layout import Notes, PredictionLayout
from mpidl.inference.results.store import PredictionFile

LAYOUT = PredictionLayout(
    samples=23,
    chunk=5,
    columns={"key": ((), "|S3"), "label": ((), "<i8"), "probability": ((3,), "<f4")},
    sums=2,
    about={"checkpoint": "abc", "outputs": ["predictions"]},
    notes=Notes({"task": "classification"}, ("a", "b", "ü")),
)


def fill(store: PredictionFile, chunks: list[int]) -> None:
    for chunk in chunks:
        low, high = store.layout.rows(chunk)
        rows = np.arange(low, high)
        shares = np.stack([rows, rows + 0.5, -rows], axis=1).astype(np.float32)
        keys = np.array([f"ü{row % 7}".encode() for row in rows])
        columns = {"key": keys, "label": rows, "probability": shares}
        store.write(np.array([chunk]), columns, np.array([[1.0, chunk]]))
