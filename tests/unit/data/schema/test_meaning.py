"""Data sets whose numbers stand for other things are not mixed, and refused by trained models."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.data.loading.training import open_training
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.schema.field import LONGEST, brief
from mpidl.data.schema.manifest import load_manifest
from mpidl.data.sources.source import Source
from mpidl.errors import DataError
from mpidl.task import FieldSpec, InputSpec, TargetSpec
from mpidl.task.regression import Regression
from tests.support.raising import raises

WKT = "PROJCRS[" + "x" * 3000


def write(
    folder: Path,
    context: Any,
    units: str | None = "K",
    columns: tuple[str, ...] = (),
    **reference: float | str,
) -> str:
    arrays = {"t": np.ones((6, 3), np.float32), "y": np.arange(6.0)}
    source = Source(
        6,
        lambda low, high: {key: array[low:high] for key, array in arrays.items()},
        {"t": {"units": units, "reference": reference, "columns": columns}},
    )
    write_dataset(source, folder, WriteOptions(1), context, lambda count: None)
    return str(folder)


@pytest.mark.parametrize(
    ("one", "other", "words"),
    [
        ({"units": "K"}, {"units": "degC"}, "'degC'.*'K'"),
        ({"crs": WKT + "1"}, {"crs": WKT + "2"}, "crs.*'PROJCRS"),
        (
            {"columns": ("x", "mass", "charge")},
            {"columns": ("x", "charge", "mass")},
            "column 2 .*'charge'.*'mass'",
        ),
        ({"scale_factor": 0.01}, {}, r"scale_factor.*1\.0.*0\.01"),
        ({"dtype": "uint8"}, {"dtype": "uint16"}, "(?s)dtype.*bits"),
    ],
)
def test_other_numbers_are_refused(
    tmp_path: Path, context: Any, one: Any, other: Any, words: str
) -> None:
    """In a mixture, and for a trained model."""
    first = write(tmp_path / "first", context, **one)
    second = write(tmp_path / "second", context, **other)
    with raises(DataError, match=words, column="t") as caught:
        open_training([first, second], context=context, driver="posix", verify=False)
    assert second in caught.value.file and first in caught.value.what and caught.value.remedy

    field = load_manifest(first).fields["t"]
    target = TargetSpec((FieldSpec("y", ()),), shape=())
    spec = InputSpec("regression", (FieldSpec.of("t", field),), target)
    task = Regression(Regression.Options(), spec)
    task.check(load_manifest(first), first)
    with raises(DataError, match=words, file=second, column="t"):
        task.check(load_manifest(second), second)


def test_what_nobody_says_is_unknown(tmp_path: Path, context: Any) -> None:
    folders = [
        write(tmp_path / "a", context, None, ("x", "mass", "charge")),
        write(tmp_path / "b", context, "m  s-1", crs=WKT, scale_factor=1.0),
        write(tmp_path / "c", context, "m s-1"),
    ]
    with open_training(folders, context=context, driver="posix", verify=False) as mixed:
        field = mixed.manifest.fields["t"]
    assert field.units == "m  s-1" and field.reference == brief({"crs": WKT, "scale_factor": 1.0})
    assert len(str(field.reference["crs"])) <= LONGEST
