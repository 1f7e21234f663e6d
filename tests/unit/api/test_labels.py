"""What labels are taken for, and that they come back as they were given."""

from __future__ import annotations

from typing import Any

import numpy as np
import pandas as pd
import pytest

from mpidl.api.inputs.labels import LabelSummary, agree, read_labels, typed
from mpidl.comm.context import Context, init
from mpidl.errors import DataError


@pytest.fixture(scope="module")
def alone() -> Context:
    return init()


@pytest.mark.parametrize(
    ("given", "codes"),
    [
        (["yes", "no", "yes"], [1, 0, 1]),
        (pd.Series(["b", "a", "b"], dtype="category"), [1, 0, 1]),
        ([True, False, True], [1, 0, 1]),
        ([-1, 1, 1], [0, 1, 1]),
        (pd.Series([2, 7, 7], dtype="Int64"), [0, 1, 1]),
        ([0.0, 1.0, 1.0], [0, 1, 1]),
        ([[1], [0], [1]], [1, 0, 1]),
        ([1e19, 2e20, 2e20], [0, 1, 1]),
        (np.array([1, 2, 2], "u8") + np.uint64(2**63), [0, 1, 1]),
    ],
)
def test_classes_are_numbered_and_come_back(given: Any, codes: list[int], alone: Context) -> None:
    labels = read_labels(given)
    coding = agree(LabelSummary.of(labels), "", alone)
    assert coding.encode(labels).tolist() == codes and not coding.real
    back = typed(coding.names, coding.kind)[codes] if coding.names else np.array(codes)
    assert back.tolist() == np.asarray(given).reshape(-1).tolist()


@pytest.mark.parametrize(
    ("given", "task", "real"),
    [
        ([0.5, 1.0, 2.0], "", True),
        ([-3, -1, 1, 3, 5, 7], "", True),  # each once: no classes
        (list(range(30)) * 2, "", True),  # many, of two samples each
        (list(range(30)) * 9, "", False),
        ([1, 2, 2, 1], "regression", True),
        ([1.0, 2.0, 3.0, 4.0], "classification", False),
        ([[0.5, 1], [2, 3]], "", True),
    ],
)
def test_amounts_are_told_from_classes(given: Any, task: str, real: bool, alone: Context) -> None:
    assert agree(LabelSummary.of(read_labels(given)), task, alone).real is real


def test_several_labels_of_0_and_1(alone: Context) -> None:
    one_hot = agree(LabelSummary.of(np.eye(3)), "", alone)
    assert one_hot.encode(np.eye(3)).tolist() == [0, 1, 2]
    assert agree(LabelSummary.of(np.array([[1, 1], [0, 1]])), "", alone).task == "multilabel"


@pytest.mark.parametrize(
    ("given", "task", "message"),
    [
        (["a", "a"], "", "one class"),
        ([1.5, 1.5], "", r"1\.5"),
        ([0.5, 1.5], "classification", "real numbers"),
        ([["a", "b"], ["c", "d"]], "", r"shape \(2,\)"),
    ],
)
def test_labels_without_use_are_refused(
    given: Any, task: str, message: str, alone: Context
) -> None:
    with pytest.raises(DataError, match=message):
        agree(LabelSummary.of(read_labels(given)), task, alone)


@pytest.mark.parametrize(
    ("given", "message"),
    [(["a", None], "sample 1"), (["a", 1, None], "mixes"), ("a", "no samples")],
)
def test_what_are_no_labels(given: Any, message: str) -> None:
    with pytest.raises(DataError, match=message):
        read_labels(given)


def test_unknown_classes_are_named(alone: Context) -> None:
    coding = agree(LabelSummary.of(np.array(["a", "b"])), "", alone)
    with pytest.raises(DataError, match="'c'"):
        coding.encode(np.array(["a", "c"]))


def test_a_missing_label_of_pandas_is_reported() -> None:
    pandas = pytest.importorskip("pandas")
    with pytest.raises(DataError, match="sample 1"):
        read_labels(pandas.Series(["a", None], dtype="string"))
