"""The training range of a model's inputs, as far as an export may reveal it.

Each stored limit is the value of a single record. An export rounds it, and it stays out of
`describe_columns`, which the server publishes.
"""

from __future__ import annotations

import json
import math
from dataclasses import dataclass, field
from fractions import Fraction
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from mpidl.assembly.history.ranges import ColumnRanges, count_table_columns
from mpidl.data.schema.manifest import NAME
from mpidl.inference.predict import Predictor
from mpidl.report.stored import RANGES
from mpidl.storage import choose_protection, is_sealed
from mpidl.task import InputSpec

METADATA_KEY = "training_range"
MAX_SHARE_OF_WIDTH, MAX_SHARE_OF_LIMIT = 0.01, 0.1  # by which rounding may move a limit
FLOAT32_BITS, FLOAT32_MIN_EXPONENT = 24, -149
Limits = NDArray[np.float64]


@dataclass(frozen=True)
class TrainingRange:
    """Limits just beyond the smallest and the largest training value of each input.

    Attributes:
        note: Where the limits come from, or why there are none. It completes "The training range".
        fields: (2, columns) limits for the last axis of each field whose range is known.
        is_sampled: Whether the limits come from a sample of the training rows.
    """

    note: str
    fields: dict[str, Limits] = field(default_factory=dict)
    is_sampled: bool = False

    def describe(self) -> str:
        """Return `note` as a sentence."""
        return f"The training range {self.note}."

    def to_metadata(self) -> dict[str, str]:
        """Return the metadata entry of an ONNX or safetensors file."""
        fields = {
            name: {"min": low.tolist(), "max": high.tolist()}
            for name, (low, high) in self.fields.items()
        }
        entry = {"note": self.describe(), "sampled": self.is_sampled, "fields": fields}
        return {METADATA_KEY: json.dumps(entry)}

    def flatten(self, spec: InputSpec) -> Limits:
        """Return (2, inputs) limits in the order of `name_elements`; infinite if unknown."""
        parts = []
        for feature in spec.features:
            limits = self.fields.get(feature.name, np.array([[-np.inf], [np.inf]]))
            parts.append(np.tile(limits, int(np.prod(feature.shape)) // limits.shape[1]))
        return np.concatenate(parts, axis=1)


UNKNOWN_RANGE = TrainingRange(
    "is unknown: only a finished run of a built-in task on columns stores it, in its directory"
)
_PRIVATE = TrainingRange("is omitted, because the run has [privacy]")
_ENCRYPTED = TrainingRange("is omitted, because the data are encrypted and this file is not")


def read_training_range(predictor: Predictor) -> TrainingRange:
    """Return the range for an export that the current operation writes."""
    if predictor.config.privacy.is_on:
        return _PRIVATE
    if predictor.is_custom or predictor.meta.is_hand_built:
        return UNKNOWN_RANGE
    stored = RANGES.read_beside(predictor.path)
    if _is_confidential(predictor, stored) and not choose_protection():
        return _ENCRYPTED
    if stored is None:
        return UNKNOWN_RANGE
    fields = {}
    for feature in predictor.spec.features:
        columns = stored.fields.get(feature.name, ())
        if 0 < len(columns) == count_table_columns(feature):
            fields[feature.name] = np.array([_widen(low, high) for low, _, high in columns]).T
    if not fields:
        return UNKNOWN_RANGE
    note = "comes from all training rows"
    if stored.sampled_rows:
        note = (
            f"comes from a sample of {stored.sampled_rows:,} training rows, so a few others may "
            "lie outside it"
        )
    if len(fields) < len(predictor.spec.features):
        note += ". It is unknown for grids, integer codes and very long vectors"
    return TrainingRange(note, fields, bool(stored.sampled_rows))


def _is_confidential(predictor: Predictor, stored: ColumnRanges | None) -> bool:
    """Return whether the run or its data are encrypted. `stored` may not record the latter."""
    files = [predictor.path, predictor.path.absolute().parent.parent / RANGES.name]
    files += [Path(folder) / NAME for folder in predictor.config.data.folders]
    return (stored is not None and stored.is_confidential) or any(map(is_sealed, files))


def _widen(low: float, high: float) -> tuple[float, float]:
    """Round both limits outward, so that each is a short decimal and no record's value."""
    return -_round_up(-low, high - low), _round_up(high, high - low)


def _round_up(limit: float, width: float) -> float:
    if not math.isfinite(limit):
        return limit
    # Tables are stored in float32, so a solver's double may be half a step beyond the limit.
    exponent = math.frexp(limit)[1] - FLOAT32_BITS if limit else FLOAT32_MIN_EXPONENT
    stepped = limit + math.ldexp(1, max(exponent, FLOAT32_MIN_EXPONENT))
    slack = min(MAX_SHARE_OF_WIDTH * width, MAX_SHARE_OF_LIMIT * abs(limit))
    if not slack:
        return stepped
    unit = Fraction(10) ** math.floor(math.log10(slack))
    return float(math.ceil(Fraction(stepped) / unit) * unit)
