"""Features that lack values: models take the mean of the training data."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import h5py
import numpy as np
import pytest
from numpy.typing import NDArray

from mpidl.comm.context import Context
from mpidl.data.loading.loader import Loader
from mpidl.data.loading.sampler import LaneSampler
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.schema.manifest import load_manifest
from mpidl.data.schema.missing import replace_missing
from mpidl.data.schema.moments import Moments
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.reader import Reader
from mpidl.errors import DataError
from mpidl.importers.formats import open_source
from mpidl.importers.planning.index import IndexOptions, index_files
from tests.support.raising import raises

TABLE = "a,b,kind\n1,2,x\n,4,y\n3,NA,x\n5,6,y\n"
FILLED = [[1, 2], [3, 4], [3, 4], [5, 6]]


Shard = Callable[..., Path]


@pytest.fixture
def shard(context: Context) -> Shard:
    """Shards a file, whose missing values become the mean."""

    def run(path: Path, folder: Path, label: str | None = None) -> Path:
        source = open_source([path], label, missing=True)
        write_dataset(source, folder, WriteOptions(1), context, lambda count: None)
        return folder

    return run


def _batch(folder: Path, samples: int) -> dict[str, NDArray[np.float32]]:
    loader = Loader(Reader(folder), LaneSampler(samples, samples, shuffle=False))
    (batch,) = loader.epoch(0)
    return {name: array.copy() for name, array in batch.arrays.items()}


def test_moments_leave_out_missing_values() -> None:
    x = np.random.default_rng(0).standard_normal((50, 3))
    x[::7, 0] = x[3:9, 1] = np.nan
    held = Moments.empty(3)
    for part in np.array_split(x, 4):
        held.add(part)
    np.testing.assert_allclose(held.mean, np.nanmean(x, axis=0))
    np.testing.assert_allclose(held.deviations(), np.nanstd(x, axis=0))
    np.testing.assert_allclose(held.together().mean, np.nanmean(x))
    assert held.count.tolist() == (~np.isnan(x)).sum(axis=0).tolist()


@pytest.mark.parametrize("suffix", [".csv", ".parquet"])
def test_empty_cells_of_tables(tmp_path: Path, shard: Shard, suffix: str) -> None:
    path = tmp_path / f"table{suffix}"
    if suffix == ".csv":
        path.write_text(TABLE)
    else:
        arrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
        columns = {"a": [1, None, 3, 5], "b": [2.0, 4.0, None, 6.0], "kind": ["x", "y", "x", "y"]}
        parquet.write_table(arrow.table(columns), path)
    with raises(DataError, match="no value", file=path, column="a") as caught:
        open_source([path], "kind").read(0, 4)
    assert "--missing mean" in caught.value.remedy
    folder = shard(path, tmp_path / "set", label="kind")
    assert load_manifest(folder).fields["features"].missing == (3, 4)
    assert _batch(folder, 4)["features"].tolist() == FILLED


@pytest.mark.parametrize("suffix", [".csv", ".parquet"])
def test_a_trained_model_needs_no_labels_of_tables(tmp_path: Path, suffix: str) -> None:
    path = tmp_path / f"table{suffix}"
    if suffix == ".csv":
        path.write_text("a,b,label\n1,2,x\n3,4,\n")
    else:
        arrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
        parquet.write_table(arrow.table({"a": [1, 3], "b": [2, 4], "label": ["x", None]}), path)
    known: dict[str, dict[str, str]] = {"a": {}, "b": {}}
    found = open_source([path], known=known).read(0, 2)
    assert list(found) == ["features"] and found["features"].tolist() == [[1, 2], [3, 4]]
    for label, given in ((None, {}), ("label", known)):
        with raises(DataError, match="no (label|value)", file=path, column="label") as caught:
            open_source([path], label, known=given)
        assert "--missing" not in caught.value.remedy


def test_a_missing_number_is_no_word(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("a,rain\n1,0.5\n2,NA\n")
    with raises(DataError, match="line 3 .*'NA'", column="rain"):
        open_source([tmp_path / "a.csv"], "rain")


def test_lists_cannot_lack_values(tmp_path: Path) -> None:
    arrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    table = arrow.table({"a": [1, 2], "b": [None, [1.0, 2.0]]})
    parquet.write_table(table, tmp_path / "a.parquet")
    with raises(DataError, column="b") as caught:
        open_source([tmp_path / "a.parquet"], missing=True)
    assert "--missing" not in caught.value.remedy


@pytest.mark.ci
def test_fill_values_of_files_in_place(tmp_path: Path, shard: Shard, context: Context) -> None:
    stored = np.array([[[1, -9], [3, 4]], [[5, -9], [7, -9]]], np.int16)
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file["x"], file["y"] = stored, [0, 1]
        file["x"].attrs["_FillValue"] = np.int16(-9)
    options = IndexOptions(labels=["y"], missing=True)
    index_files([tmp_path / "a.h5"], tmp_path / "set", options, context)
    field = load_manifest(tmp_path / "set").fields["x"]
    assert (field.missing, field.fill) == ((4, 4), -9)  # two columns look like a series
    assert _batch(tmp_path / "set", 2)["x"].tolist() == [[[1, 4], [3, 4]], [[5, 4], [7, 4]]]
    sharded = shard(tmp_path / "a.h5", tmp_path / "copy")
    assert _batch(sharded, 2)["x"].tolist() == [[[1, 4], [3, 4]], [[5, 4], [7, 4]]]
    with raises(DataError, option="--missing"):
        options = IndexOptions(labels=["y"], missing=True, statistics=False)
        index_files([tmp_path / "a.h5"], tmp_path / "other", options, context)


@pytest.mark.ci
def test_mixed_data_sets_share_one_mean(tmp_path: Path, shard: Shard) -> None:
    for name, rows in (("one", "1,x\n,y\n"), ("two", "4,x\n7,y\n")):
        (tmp_path / f"{name}.csv").write_text("a,kind\n" + rows)
        shard(tmp_path / f"{name}.csv", tmp_path / name, label="kind")
    mixture = Mixture([Reader(tmp_path / "one"), Reader(tmp_path / "two")])
    field = mixture.fields["features"]
    assert field.statistics is not None and field.missing == field.statistics.channel_means


def test_infinities_are_refused_still(tmp_path: Path, shard: Shard) -> None:
    np.savez(tmp_path / "a.npz", x=np.array([[1.0], [np.inf]]), y=np.array([0, 1]))
    with pytest.raises(DataError, match="infinity"):
        shard(tmp_path / "a.npz", tmp_path / "set")


def test_a_column_without_any_value_is_left_out(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("a,b,kind\n1,,x\n2,,y\n")
    source = open_source([tmp_path / "a.csv"], "kind")
    assert source.fields["features"].columns == ("a",) and "'b'" in source.notes[0]
    with raises(DataError, match="no values", column="b"):
        open_source([tmp_path / "a.csv"], "kind", features=["a", "b"])


def test_a_channel_without_any_value_has_the_mean_of_the_others(
    tmp_path: Path, shard: Shard
) -> None:
    """As the columns of a map that are land: 0 K would be far from any temperature."""
    x = np.random.default_rng(0).normal(290, 3, (6, 4, 5, 3))
    x[..., 1] = np.nan
    np.savez(tmp_path / "a.npz", x=x)
    field = load_manifest(shard(tmp_path / "a.npz", tmp_path / "set")).fields["x"]
    assert field.missing[1] == pytest.approx(np.nanmean(x))
    assert field.statistics is not None
    assert field.statistics.channel_stds[1] == pytest.approx(np.nanstd(x))


def test_whole_numbers_take_the_nearest(tmp_path: Path) -> None:
    array = np.array([[1, 2], [-9, -9]], np.int16)
    replace_missing(array, (1.4, 2.6), -9)
    assert array.tolist() == [[1, 2], [1, 3]]


def test_labels_of_real_numbers_may_lack_values(tmp_path: Path, shard: Shard) -> None:
    y = np.array([[1.0, np.nan], [3.0, 4.0], [np.nan, np.nan], [5.0, 8.0]])
    np.savez(tmp_path / "a.npz", x=np.eye(4), y=y)
    folder = shard(tmp_path / "a.npz", tmp_path / "set")
    field = load_manifest(folder).fields["y"]
    assert field.present == 5 / 8 and field.missing == () and field.statistics is not None
    assert field.statistics.channel_means == (3, 6)
    np.testing.assert_array_equal(_batch(folder, 4)["y"], y)


def test_real_labels_of_a_table_may_be_missing(tmp_path: Path, shard: Shard) -> None:
    (tmp_path / "a.csv").write_text("x,rain\n1,0.5\n2,\n3,NA\n4,2\n")
    folder = shard(tmp_path / "a.csv", tmp_path / "set", label="rain")
    assert load_manifest(folder).fields["label"].present == 0.5
    np.testing.assert_array_equal(_batch(folder, 4)["label"], [0.5, np.nan, np.nan, 2])
    (tmp_path / "a.csv").write_text("x,kind\n1,0\n2,\n3,1\n")
    with raises(DataError, match="line 3 ", column="kind") as caught:
        shard(tmp_path / "a.csv", tmp_path / "other", label="kind")
    assert "classes" in caught.value.remedy


def test_a_number_far_from_all_others_is_noted(tmp_path: Path, context: Context) -> None:
    """As -999 in arrays; no file says what it is, and one value may stand in each sample."""
    x = np.random.default_rng(0).normal(280, 9, (40, 5, 6)).astype(np.float32)
    x[7, 1, 2] = -999
    np.savez(tmp_path / "a.npz", x=x, y=np.arange(40) % 2)
    notes: list[str] = []
    source, options = open_source([tmp_path / "a.npz"]), WriteOptions(1)
    write_dataset(source, tmp_path / "set", options, context, lambda count: None, note=notes.append)
    assert any("'x' has -999" in note for note in notes)
    assert load_manifest(tmp_path / "set").fields["x"].suspect.value == -999


@pytest.mark.slow
def test_each_column_of_a_wide_table_has_its_mean(tmp_path: Path, shard: Shard) -> None:
    columns = np.arange(4100)
    rows = ([f"g{n}" for n in columns], columns + 0.25, columns + 0.75, ["", *(columns[1:] + 0.5)])
    (tmp_path / "a.csv").write_text("".join(",".join(map(str, row)) + "\n" for row in rows))
    manifest = load_manifest(shard(tmp_path / "a.csv", tmp_path / "set"))
    assert manifest.fields["features"].missing == tuple(columns + 0.5)
