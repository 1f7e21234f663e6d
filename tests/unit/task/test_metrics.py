"""Metrics: equal to scikit-learn's, and to the last digits however a data set is cut."""

from __future__ import annotations

import re
from contextlib import nullcontext
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mpidl.data.schema.field import Field, Statistics
from mpidl.errors import DataError
from mpidl.nn import LossResult
from mpidl.task import FieldSpec, InputSpec, Scored, TargetSpec, Task, TaskData
from mpidl.task.classification import Segmentation
from mpidl.task.regression import Regression
from scripts.metric_meanings import MEANINGS
from tests.support.tasks import KINDS, X, case, classification, losses


def evaluate(task: Task, cuts: list[int], outputs: Any, arrays: Any, result: Any) -> Any:
    """The evaluation of batches between `cuts`, each added to sums of its own."""
    total = np.zeros(task.sums)
    for low, high in zip([0, *cuts], [*cuts, len(outputs)], strict=True):
        part = {name: array[low:high] for name, array in arrays.items()}
        rows = slice(low * result.elements_per_sample, high * result.elements_per_sample)
        mask = None if result.correct_mask is None else result.correct_mask[rows]
        own = LossResult(
            np.empty(0), high - low, result.losses[rows], result.elements_per_sample, mask
        )
        sums = np.zeros(task.sums)
        if high > low:
            task.add(sums, task.scored(outputs[low:high], own, part))
        total += sums
    return task.evaluation(total)


@pytest.mark.core("language_model")
@pytest.mark.ci
@pytest.mark.parametrize("kind", KINDS)
@settings(max_examples=25, deadline=None)
@given(data=st.data(), count=st.integers(2, 23))
def test_no_cut_of_the_data_changes_a_metric(kind: str, data: Any, count: int) -> None:
    cuts = sorted(data.draw(st.lists(st.integers(0, count), max_size=5)))
    made = case(kind, count, data.draw(st.integers(0, 99)))
    whole = evaluate(made[0], [], *made[1:])
    parts = evaluate(made[0], cuts, *made[1:])
    assert parts.loss == pytest.approx(whole.loss, rel=1e-12) and parts.samples == count
    assert parts.metrics.keys() == whole.metrics.keys()
    for name, value in whole.metrics.items():
        assert parts.metrics[name] == pytest.approx(value, rel=1e-10, nan_ok=True), name


def test_classification_is_as_in_scikit_learn() -> None:
    sk = pytest.importorskip("sklearn.metrics")
    task, outputs, arrays, result = case("classification", 400, 1)
    found = evaluate(task, [100, 150], outputs, arrays, result)
    y, predicted = arrays["y"], outputs.argmax(axis=1)
    assert found.metrics["accuracy"] == pytest.approx(sk.accuracy_score(y, predicted), rel=1e-12)
    assert found.metrics["top_2"] == pytest.approx(
        sk.top_k_accuracy_score(y, outputs, k=2), rel=1e-12
    )
    assert found.metrics["macro_f1"] == pytest.approx(
        sk.f1_score(y, predicted, average="macro"), rel=1e-12
    )
    assert found.details["confusion_matrix"] == sk.confusion_matrix(y, predicted).tolist()
    np.testing.assert_allclose(
        found.details["recall"], sk.recall_score(y, predicted, average=None), rtol=1e-12
    )


def test_top_k_of_equal_outputs_and_of_nan() -> None:
    """A model that has diverged, or says the same of all classes, is not always right."""
    y = np.arange(5)
    for value, share in ((0, 2 / 5), (np.nan, 0.0)):
        outputs = np.full((5, 5), value, np.float32)
        found = evaluate(classification(5, 2), [], outputs, {"y": y}, losses(5)).metrics
        assert found["top_2"] == pytest.approx(share)
    rng = np.random.default_rng(0)
    outputs, y = rng.integers(0, 3, (300, 5)).astype(np.float32), rng.integers(0, 5, 300)
    found = evaluate(classification(5, 1), [7], outputs, {"y": y}, losses(300)).metrics
    assert found["top_1"] == pytest.approx((outputs.argmax(axis=1) == y).mean())


def test_masks_hold_only_classes_and_what_is_ignored() -> None:
    spec = InputSpec("segmentation", X, TargetSpec((FieldSpec("y", (4,)),), 3))
    task = Segmentation(Segmentation.Options(ignore=255, classes=3), spec)
    assert task.targets({"y": np.array([[0, 1, 2, 255]])}).tolist() == [[0, 1, 2, -1]]
    with pytest.raises(DataError, match=r" 7.* 3 classes"):
        task.targets({"y": np.array([[0, 7, 2, 255]])})
    absent = {*range(3, 255)}
    for numbers, good in ((absent, True), (absent - {7}, False)):
        masks = Field("uint8", (4, 4), "label", 256, absent=tuple(sorted(numbers)))
        data = TaskData({}, {"y": masks}, "image", "data")
        with nullcontext() if good else pytest.raises(DataError, match=" 7"):
            assert Segmentation.describe_targets(task.options, data).classes == 3


def test_segmentation_is_as_in_scikit_learn_without_ignored_pixels() -> None:
    sk = pytest.importorskip("sklearn.metrics")
    task, outputs, arrays, result = case("segmentation", 20, 2)
    found = evaluate(task, [7], outputs, arrays, result)
    known = arrays["y"] != 255
    y, predicted = arrays["y"][known], outputs.argmax(axis=-1)[known]
    iou = sk.jaccard_score(y, predicted, average=None)
    np.testing.assert_allclose(found.details["iou"], iou, rtol=1e-12)
    assert found.metrics["mean_iou"] == pytest.approx(iou.mean(), rel=1e-12)
    assert found.metrics["pixel_accuracy"] == pytest.approx((y == predicted).mean(), rel=1e-12)


def test_multilabel_is_as_in_scikit_learn() -> None:
    sk = pytest.importorskip("sklearn.metrics")
    task, outputs, arrays, result = case("multilabel", 300, 3)
    found = evaluate(task, [11, 200], outputs, arrays, result).metrics
    y, predicted = arrays["y"], (outputs > 0).astype(int)
    for average in ("macro", "micro"):
        wanted = sk.f1_score(y, predicted, average=average)
        assert found[f"{average}_f1"] == pytest.approx(wanted, rel=1e-12)
    assert found["exact_match"] == pytest.approx(sk.accuracy_score(y, predicted), rel=1e-12)


def test_regression_is_as_in_scikit_learn_in_the_units_of_the_data() -> None:
    sk = pytest.importorskip("sklearn.metrics")
    task, outputs, arrays, result = case("regression", 300, 4)
    found = evaluate(task, [11, 200], outputs, arrays, result).metrics
    predicted = outputs.astype(np.float64) * (1, 3, 2) + (1, 2, 1e6)
    y = arrays["a"]
    assert found["r2"] == pytest.approx(sk.r2_score(y, predicted), rel=1e-12)
    assert found["mae"] == pytest.approx(sk.mean_absolute_error(y, predicted), rel=1e-12)
    assert found["rmse"] ** 2 == pytest.approx(sk.mean_squared_error(y, predicted), rel=1e-12)
    for channel in range(3):
        own = sk.r2_score(y[:, channel], predicted[:, channel])
        assert found[f"r2[{channel}]"] == pytest.approx(own, rel=1e-12)
    ratio = np.linalg.norm(predicted - y, axis=1) / np.linalg.norm(y, axis=1)
    assert found["relative_l2"] == pytest.approx(ratio.mean(), rel=1e-12)


def test_missing_targets_count_in_no_metric() -> None:
    sk = pytest.importorskip("sklearn.metrics")
    task, outputs, arrays, result = case("regression", 300, 4)
    y = arrays["a"].copy()
    y[::3, 1] = y[5:50, 2] = y[200:250] = np.nan
    found = evaluate(task, [11, 200], outputs, {"a": y}, result).metrics
    predicted = outputs.astype(np.float64) * (1, 3, 2) + (1, 2, 1e6)
    there = ~np.isnan(y)
    assert found["mae"] == pytest.approx(np.abs(predicted - y)[there].mean(), rel=1e-12)
    for channel in range(3):
        rows = there[:, channel]
        own = sk.r2_score(y[rows, channel], predicted[rows, channel])
        assert found[f"r2[{channel}]"] == pytest.approx(own, rel=1e-12)
    error, norm = (np.sqrt(np.nansum(each**2, axis=1)) for each in (predicted - y, y))
    some = there.any(axis=1)  # samples without any target have no relative error
    assert found["relative_l2"] == pytest.approx((error[some] / norm[some]).mean(), rel=1e-12)


def test_r2_does_not_cancel_where_targets_are_far_from_zero() -> None:
    """Pressures in Pa, not normalized: sums of their squares would lose seven digits."""
    sk = pytest.importorskip("sklearn.metrics")
    rng = np.random.default_rng(5)
    y = rng.normal(101_325, 30, 5000)
    outputs = (y + rng.normal(0, 10, 5000)).astype(np.float32)[:, None]
    options = Regression.Options(normalize=False)
    label = Field("float64", (), "label", statistics=Statistics.with_checksum(101_300.0, 31.0))
    target = Regression.describe_targets(options, TaskData({}, {"p": label}, "series", "data"))
    task = Regression(options, InputSpec("regression", X, target))
    cuts = list(range(100, 5000, 100))
    found = evaluate(task, cuts, outputs, {"p": y}, losses(5000)).metrics["r2"]
    assert found == pytest.approx(sk.r2_score(y, outputs[:, 0].astype(float)), rel=1e-12)


def test_bits_of_a_byte_count_the_bytes_that_tokens_cover() -> None:
    task, outputs, arrays, result = case("language_model", 10, 5)
    mean = float(result.losses.sum(dtype=np.float64)) / 80
    found = evaluate(task, [3], outputs, arrays, result).metrics
    assert found["perplexity"] == pytest.approx(np.exp(mean))
    assert found["bits_per_byte"] == pytest.approx(mean / np.log(2))  # tokens are bytes
    longer = arrays | {"bytes": np.full(10, 32, np.uint32)}  # tokens of four bytes
    found = evaluate(task, [3], outputs, longer, result).metrics
    assert found["bits_per_byte"] == pytest.approx(mean / np.log(2) / 4)


def test_a_batch_is_scored_in_float64() -> None:
    task, outputs, arrays, result = case("regression", 6, 6)
    scored = task.scored(outputs, result, arrays)
    assert isinstance(scored, Scored) and scored.outputs.dtype == np.float64
    assert scored.targets.dtype == np.float64


def test_every_metric_is_described() -> None:
    names: set[str] = set()
    for kind in KINDS:
        task, *made = case(kind, 6, 6)
        names |= set(evaluate(task, [3], *made).metrics)
    plain = {re.sub(r"\[.*", "", name).replace("top_2", "top_k") for name in names}
    assert plain | {"nrmse"} == MEANINGS.keys()  # these targets have equal scales
