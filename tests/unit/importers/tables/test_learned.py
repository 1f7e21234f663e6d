"""A trained model reads new tables by the plan of its training data; DataFrames are tables too."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from pyarrow import csv, parquet

from mpidl.api.inputs.arrays import read_frame
from mpidl.data.sources.source import Source
from mpidl.errors import DataError
from mpidl.importers.formats import open_source
from tests.support.raising import raises

pytestmark = pytest.mark.ci

TABLE = 'day,price,soil,wet,kind\n2024-01-01,"1,200",clay,True,a\n2024-01-02,950,sand,False,b\n'
VECTORS = [[1200, 1, 0, 1], [950, 0, 1, 0]]


@pytest.fixture
def trained(tmp_path: Path) -> Source:
    """The data that a model has learned from."""
    (tmp_path / "train.csv").write_text(TABLE)
    return open_source([tmp_path / "train.csv"], "kind")


def reread(path: Path, trained: Source) -> Any:
    known: dict[str, Any] = {name: {} for name in trained.fields["features"].columns}
    assert trained.plan is not None
    source = open_source([path], known=known, plan=trained.plan)
    assert source.fields["features"].columns == trained.fields["features"].columns
    return source.read(0, source.samples)["features"].tolist()


NEW = {
    "in another order": "wet,extra,soil,price\nTrue,7,clay,1200\nFalse,x,sand,950\n",
    "with decimals": "price;soil;wet\n1200.0;clay;TRUE\n950.0;sand;FALSE\n",
    "without a header": TABLE.partition("\n")[2],
    "without a header and a label": '2024-01-01,"1,200",clay,True\n2024-01-02,950,sand,False\n',
}


@pytest.mark.parametrize("name", NEW)
def test_new_tables(tmp_path: Path, trained: Source, name: str) -> None:
    path = tmp_path / "new.csv"
    path.write_text(NEW[name])
    assert reread(path, trained) == VECTORS


def test_a_table_of_another_format(tmp_path: Path, trained: Source) -> None:
    parquet.write_table(csv.read_csv(tmp_path / "train.csv"), tmp_path / "new.parquet")
    assert reread(tmp_path / "new.parquet", trained) == VECTORS


def test_what_is_missing_is_named(tmp_path: Path, trained: Source) -> None:
    path = tmp_path / "new.csv"
    path.write_text("wet,price\nTrue,1200\n")
    trained_on = ["price", "soil", "wet"]
    with raises(DataError, match=", ".join(trained_on), file=path, column="soil"):
        reread(path, trained)
    path.write_text("1,2\n3,4\n")
    with raises(DataError, match="2 columns", file=path, column=""):
        reread(path, trained)


def test_a_frame_is_read_as_a_file_is() -> None:
    frame = pd.DataFrame(
        {
            "day": pd.date_range("2024-01-01", periods=4),
            "text": ["2024-01-01", "2024-01-02", "2024-01-03", "2024-01-04"],
            "price": ["1,200", "950", None, "7"],
            "soil": pd.Categorical(["clay", "sand", "clay", "clay"]),
            "wet": [True, False, True, True],
            "mixed": [1, "b", "c", "b"],
        }
    )
    found = read_frame(frame)
    words = ("soil=clay", "soil=sand", "wet", "mixed=1", "mixed=b", "mixed=c")
    assert found.columns == ("price", *words)
    expected = [[1200, 1, 0, 1, 1, 0, 0], [950, 0, 1, 0, 0, 1, 0], [np.nan, 1, 0, 1, 0, 0, 1]]
    np.testing.assert_array_equal(found.values[:3], expected)
    known: dict[str, Any] = {name: {} for name in ("soil=clay", "price")}
    assert read_frame(frame.drop(1), known).columns == ("soil=clay", "price")
    with raises(DataError, match="'sand'", column="soil"):
        read_frame(frame, known)
