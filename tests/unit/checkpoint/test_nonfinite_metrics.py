"""JSON has no infinity, which the validation of a diverging run may give."""

import math
from pathlib import Path

import msgspec

from mpidl.checkpoint import Meta
from mpidl.checkpoint.file.reader import decode_meta


def test_the_checkpoint_is_readable():
    encoded = msgspec.json.encode(Meta.of({}, metrics={"loss": math.inf, "mae": 2.0}))
    metrics = decode_meta(encoded, Path("step.h5")).metrics
    assert math.isnan(metrics["loss"]) and metrics["mae"] == 2.0
