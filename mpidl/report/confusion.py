"""Store the confusion matrix of a run for its report."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any

import msgspec

from mpidl.base.files.decoding import decode_json
from mpidl.errors import UNDECODABLE
from mpidl.storage import write_output

FILE = "confusion.json"
MAX_CLASSES = 40  # a larger matrix is not readable as a table; `evaluate --plot` draws it
Row = Annotated[list[Annotated[int, msgspec.Meta(ge=0)]], msgspec.Meta(max_length=MAX_CLASSES)]


class Confusion(msgspec.Struct, frozen=True):
    """The confusion matrix of one evaluation.

    Attributes:
        split: The evaluated data: "validation" or "test".
        step: The step of the evaluated model.
        loss: The loss of the evaluation, by which its record in metrics.jsonl is recognized.
        counts: Number of samples by true class (row) and predicted class (column).
    """

    split: str
    step: int
    loss: float
    counts: list[Row]


def write_confusion(folder: Path, confusion: Confusion) -> None:
    """Write the matrix into a run directory; raise an `OSError` if that fails."""
    write_output(folder / FILE, msgspec.json.encode(confusion))


def read_confusion(folder: Path, records: Sequence[Mapping[str, Any]]) -> Confusion | None:
    """Return the stored matrix; None if it is absent, unreadable, or from an overwritten run."""
    try:
        confusion = decode_json((folder / FILE).read_bytes(), Confusion)
    except (OSError, *UNDECODABLE):
        return None
    is_square = all(len(row) == len(confusion.counts) for row in confusion.counts)
    is_current = any(record.get("loss") == confusion.loss for record in records)
    return confusion if is_square and is_current else None
