"""Time series as samples of several steps."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from mpidl.comm.context import Context
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.schema.plan import ReadingPlan, SeriesPlan
from mpidl.data.sources.selection import subset
from mpidl.data.sources.source import Source
from mpidl.errors import ConfigError, DataError
from mpidl.importers.common.series.windows import Windows, cut_series
from mpidl.importers.formats import open_source
from mpidl.importers.planning.split import divide_series
from tests.support.raising import raises

STEPS = 20


@pytest.fixture
def table(tmp_path: Path) -> Source:
    rows = [f"{step},{step / 2},{100.5 + step}" for step in range(STEPS)]
    (tmp_path / "a.csv").write_text("\n".join(["id,wind,temp", *rows]))
    return open_source([tmp_path / "a.csv"], "temp")


def test_labels_lie_ahead_and_their_past_is_a_feature(table: Source) -> None:
    source = cut_series(table, Windows(4, ahead=2), "a.csv", labels=["temp"])
    assert source.samples == STEPS - 5 and source.fields["features"].columns == ("wind", "temp")
    found = source.read(3, 5)
    assert found["features"].shape == (2, 4, 2)
    assert found["features"][0].tolist() == [[s / 2, 100.5 + s] for s in range(3, 7)]
    assert found["label"].tolist() == [108.5, 109.5] and found["id"].tolist() == [6, 7]
    assert source.number(0) == 3 and source.read(2, 2)["features"].shape == (0, 4, 2)


def test_the_past_of_several_labels_is_a_feature(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text("\n".join(["wind,temp,rain", *(f"{n},{n}.5,{n}.25" for n in range(9))]))
    source = open_source([path], ["rain", "temp"])
    source = cut_series(source, Windows(2, ahead=3), "a.csv", labels=["rain", "temp"])
    assert source.fields["features"].columns == ("wind", "rain", "temp")
    found = source.read(1, 2)
    assert found["features"].tolist() == [[[1, 1.25, 1.5], [2, 2.25, 2.5]]]
    assert found["label"].tolist() == [[5.25, 5.5]]


@pytest.mark.parametrize("kind", ["no --label", "images"])
def test_labels_without_a_name_have_no_past(tmp_path: Path, kind: str) -> None:
    """A trained model could not find them in a new table."""
    path, labels = tmp_path / ("a.npz" if kind == "images" else "a.csv"), ["label"]
    values = np.random.default_rng(0).standard_normal((9, 2))
    if kind == "images":
        np.savez(path, features=np.zeros((9, 4, 4)), label=values[:, 0])
    else:
        labels = []
        path.write_text("\n".join(["wind,label", *(f"{a},{b}" for a, b in values)]))
    source = open_source([path], labels)
    cut = cut_series(source, Windows(2, ahead=1), "a", labels=labels)
    shape = source.read(0, 1)["features"].shape[1:]
    assert cut.read(0, 1)["features"].shape == (1, 2, *shape)
    assert any("past" in note and "label" in note for note in cut.notes)


def test_missing_values_take_the_mean_of_their_column(tmp_path: Path, context: Context) -> None:
    """Also where a table has as many columns as a map."""
    table = np.arange(10)[:, None] + 100.0 * np.arange(20) + 0.5
    table[3, 7] = np.nan
    names = ",".join("abcdefghijklmnopqrst")
    np.savetxt(tmp_path / "a.csv", table, "%g", ",", header=names, comments="")
    source = open_source([tmp_path / "a.csv"], "t", missing=True)
    source = cut_series(source, Windows(2, ahead=1), "a.csv", labels=["t"])
    folder = tmp_path / "set"
    manifest = write_dataset(source, folder, WriteOptions(1), context, lambda count: None)
    field = manifest.fields["features"]
    assert field.statistics is not None and field.missing == field.statistics.channel_means
    assert field.missing[7] == pytest.approx(705, abs=1)
    table[:, 7] = np.nan
    np.savetxt(tmp_path / "a.csv", table, "%g", ",", header=names, comments="")
    source = open_source([tmp_path / "a.csv"], "t", missing=True)
    assert any("'h'" in text and "no values" in text for text in source.notes)


def test_one_column_is_forecast_from_its_own_past(tmp_path: Path) -> None:
    """Whose rows may come with the newest first; a trained model reads it alike."""
    rows = [f"2024-01-{day:02d},{day}.5" for day in range(9, 0, -1)]
    (tmp_path / "a.csv").write_text("\n".join(["date,price", *rows]))
    plan = ReadingPlan(series=SeriesPlan())
    source = open_source([tmp_path / "a.csv"], "price", plan=plan)
    trained = cut_series(source, Windows(3, ahead=2), "a.csv", labels=["price"])
    assert trained.fields["features"].columns == ("price",) and trained.plan is not None
    found = trained.read(0, 2)
    assert found["features"][..., 0].tolist() == [[1.5, 2.5, 3.5], [2.5, 3.5, 4.5]]
    assert found["label"].tolist() == [5.5, 6.5]
    new = open_source([tmp_path / "a.csv"], known={"price": {}}, plan=trained.plan)
    new = cut_series(new, Windows(3, ahead=2), "a.csv", targets=False)
    assert new.samples == 7 and new.numbers is not None and new.numbers[0] == 0
    assert new.read(0, 1)["features"][0, :, 0].tolist() == [7.5, 8.5, 9.5]


def test_a_trained_model_sees_the_series_to_its_end(table: Source) -> None:
    trained = (
        cut_series(table, Windows(4, ahead=2), "a.csv", labels=["temp"])
        .fields["features"]
        .reference
    )
    windows = Windows.known([{}, trained])
    assert windows == Windows(4, 2, within=False, is_trained_on_labels=True, gaps=None)
    assert Windows.known([{}]) is None
    source = cut_series(table, windows, "a.csv", targets=False)
    assert source.samples == STEPS - 3 and source.number(source.samples - 1) == STEPS - 1
    assert "label" not in source.read(0, 1)


def test_without_labels_samples_share_no_steps() -> None:
    fields = np.arange(STEPS * 6.0).reshape(STEPS, 3, 2)
    source = cut_series(Source(STEPS, lambda a, b: {"u": fields[a:b]}), Windows(6), "u")
    assert source.samples == 3 and source.spans is not None
    assert source.spans.tolist() == [[0, 5], [6, 11], [12, 17]]
    np.testing.assert_array_equal(source.read(0, 3)["u"], fields[:18].reshape(3, 6, 3, 2))


def test_parts_of_a_series_share_no_steps(table: Source) -> None:
    source = cut_series(table, Windows(4, ahead=1), "a.csv", labels=["temp"])
    assert source.spans is not None
    parts = divide_series(source.spans, {"train": 0.5, "test": 0.5})
    train, test = (subset(source, numbers) for numbers in parts.values())
    last, first = train.read(train.samples - 1, train.samples), test.read(0, 1)
    assert last["label"][0] < first["features"][0, 0, 1]
    assert test.number(0) == parts["test"][0] + 3
    with raises(DataError, match="'test'", option="--split"):
        divide_series(source.spans, {"train": 0.8, "test": 0.2})


@pytest.mark.parametrize("windows", [Windows(0), Windows(3, -1), Windows(3, 0, -2)])
def test_impossible_numbers(table: Source, windows: Windows) -> None:
    option = "--frames" if windows.frames < 1 else "--ahead" if windows.ahead < 0 else "--stride"
    with raises(ConfigError, option=option):
        cut_series(table, windows, "a.csv")


def test_a_series_that_is_too_short(table: Source) -> None:
    with raises(DataError, match="20 steps.*21", file="a.csv", option="--frames"):
        cut_series(table, Windows(19, 2), "a.csv")
