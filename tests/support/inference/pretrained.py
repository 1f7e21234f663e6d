"""Opens pretrained models, and predicts with them."""

import numpy as np
import pytest

from mpidl.inference.predict import Predictor
from mpidl.inference.source import ModelOptions

pytest.importorskip("torch")


def predict(predictor, records):
    """Return the outputs of records in their order, computed in batches by length."""
    prepared, rows = list(map(predictor.prepare, records)), {}
    for batch in predictor.batches(prepared):
        outputs = predictor.predict_records([prepared[index] for index in batch], batch)
        rows |= {index: {n: c[row] for n, c in outputs.items()} for row, index in enumerate(batch)}
    return {name: np.array([rows[index][name] for index in sorted(rows)]) for name in rows[0]}


def opened(folder, context, **options):
    return Predictor(folder, context, options=ModelOptions(**options))
