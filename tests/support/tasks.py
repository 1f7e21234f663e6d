"""One batch of outputs, fields and losses for each built-in task."""

from __future__ import annotations

from typing import Any

import numpy as np

from mpidl.nn import LossResult
from mpidl.task import FieldSpec, InputSpec, TargetSpec, Task
from mpidl.task.classification import Classification, Multilabel, Segmentation
from mpidl.task.language_model import LanguageModel
from mpidl.task.regression import Regression

X = (FieldSpec("x", (4,)),)


def classification(classes: int, top_k: int = 0) -> Task:
    spec = InputSpec("classification", X, TargetSpec((FieldSpec("y", ()),), classes))
    return Classification(Classification.Options(top_k=top_k), spec)


def losses(count: int, positions: int = 1, correct: Any = None) -> LossResult:
    rng = np.random.default_rng(count)
    rows = rng.random(count * positions).astype(np.float32)
    return LossResult(np.empty(0), count, rows, positions, correct)


def case(kind: str, count: int, seed: int) -> tuple[Task, Any, Any, Any]:
    rng = np.random.default_rng(seed)
    if kind == "classification":
        outputs = rng.standard_normal((count, 5)).astype(np.float32)
        y = rng.integers(0, 5, count)
        hit = (outputs.argmax(axis=1) == y).astype(np.uint8)
        return classification(5, 2), outputs, {"y": y}, losses(count, 1, hit)
    if kind == "segmentation":
        spec = InputSpec(kind, X, TargetSpec((FieldSpec("y", (6, 7)),), 3))
        outputs = rng.standard_normal((count, 6, 7, 3)).astype(np.float32)
        y = rng.integers(0, 4, (count, 6, 7)).astype(np.uint8)
        y[y == 3] = 255
        return (
            Segmentation(Segmentation.Options(ignore=255), spec),
            outputs,
            {"y": y},
            losses(count),
        )
    if kind == "multilabel":
        spec = InputSpec(kind, X, TargetSpec((FieldSpec("y", (4,)),), shape=(4,)))
        outputs = rng.standard_normal((count, 4)).astype(np.float32)
        y = rng.integers(0, 2, (count, 4)).astype(np.uint8)
        return Multilabel(Multilabel.Options(), spec), outputs, {"y": y}, losses(count)
    if kind == "language_model":
        spec = InputSpec(kind, (FieldSpec("t", (9,)),), TargetSpec((), 256))
        outputs = rng.standard_normal((count, 8, 256)).astype(np.float32)
        arrays = {"t": rng.integers(0, 256, (count, 9)).astype(np.uint16)}
        return LanguageModel(LanguageModel.Options(), spec), outputs, arrays, losses(count, 8)
    fields = (FieldSpec("a", (3,), (1.0, 2.0, 1e6), (1.0, 3.0, 2.0)),)
    spec = InputSpec("regression", X, TargetSpec(fields, shape=(3,)))
    outputs = rng.standard_normal((count, 3)).astype(np.float32)
    arrays = {"a": rng.standard_normal((count, 3)) * (1, 3, 2) + (1, 2, 1e6)}
    return Regression(Regression.Options(), spec), outputs, arrays, losses(count)


KINDS = ["classification", "segmentation", "multilabel", "language_model", "regression"]
