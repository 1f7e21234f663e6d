"""Files of one table as laboratories keep them: each written by another program or colleague."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as arrow
import pytest
from pyarrow import parquet

from mpidl.data.schema.plan_options import read_words
from mpidl.errors import ConfigError, DataError
from mpidl.importers.formats import open_source
from tests.support.raising import raises

pytestmark = pytest.mark.ci

GERMAN = "Zeit;Temperatur;Fluss;Stoff;Ausbeute\n[ISO];[°C];[ml/h];;[%]\n" + "".join(
    f"0{day}.01.2024 07:00;7{day},5;1.{day}00;{stoff};5{day},25\n"
    for day, stoff in enumerate("ABA", 1)
)
ENGLISH = "Stoff,Ausbeute [%],Zeit,Temperatur [°C],Fluss\n" + "".join(
    f"{stoff},6{day}.5,2024-02-0{day}T07:00:00+01:00,8{day}.25,1{day}00.0\n"
    for day, stoff in enumerate("BBA", 1)
)


@pytest.fixture
def files(tmp_path: Path) -> list[Path]:
    found = [tmp_path / name for name in ("Januar 2024.csv", "Februar.csv", "Maerz.parquet")]
    found[0].write_bytes(GERMAN.encode("utf-16"))
    found[1].write_text(ENGLISH, encoding="utf-8")
    march = {
        "Temperatur": [90.5, 91.5],
        "Ausbeute": [70.0, 71.0],
        "Stoff": ["A", "B"],
        "Fluss": [1000, 2000],
        "Zeit": arrow.array([0, 1], arrow.timestamp("s", "Europe/Berlin")),
    }
    parquet.write_table(arrow.table(march), found[2])
    return found


def test_each_file_is_read_by_its_own_rules(files: list[Path]) -> None:
    source = open_source(files, "Ausbeute")
    assert source.fields["features"].columns == ("Temperatur", "Fluss", "Stoff=A", "Stoff=B")
    found: Any = source.read(0, source.samples)
    rows = [[71.5, 1100, 1, 0], [72.5, 1200, 0, 1], [73.5, 1300, 1, 0]]
    rows += [[81.25, 1100, 0, 1], [82.25, 1200, 0, 1], [83.25, 1300, 1, 0]]
    rows += [[90.5, 1000, 1, 0], [91.5, 2000, 0, 1]]
    np.testing.assert_array_equal(found["features"], np.array(rows, np.float32))
    assert found["label"].tolist() == [51.25, 52.25, 53.25, 61.5, 62.5, 63.5, 70, 71]


def test_a_column_that_one_file_lacks(files: list[Path]) -> None:
    files[1].write_text("Stoff,Ausbeute,Zeit,Temperatur\nA,60.5,2024-02-01,80\n")
    with raises(DataError, match=r"Januar 2024\.csv", file=files[1], column="Fluss"):
        open_source(files[:2], "Ausbeute")
    source = open_source(files[:2], "Ausbeute", missing=True)
    np.testing.assert_array_equal(source.read(0, 4)["features"][:, 1], [1100, 1200, 1300, np.nan])
    assert any("'Fluss'" in note and "Februar.csv" in note for note in source.notes)
    source = open_source(files[:2], "Ausbeute", plan=read_words(["Fluss=drop"]))
    assert source.fields["features"].columns == ("Temperatur", "Stoff=A", "Stoff=B")


def test_numbers_in_another_unit_are_rejected(files: list[Path]) -> None:
    files[1].write_text(ENGLISH.replace("°C", "K"), encoding="utf-8")
    with pytest.raises(DataError) as caught:
        open_source(files[:2], "Ausbeute")
    assert caught.value.column.startswith("Temperatur")
    files[1].write_text("T;y\n[K];[%]\n1,5;2,5\n1,5;2,5\n", encoding="utf-8")
    files[0].write_text("T,y\n[C],[%]\n1.5,2.5\n1.5,2.5\n", encoding="utf-8")
    with pytest.raises(DataError, match=r"'T'.*'K'.*Februar\.csv.*'C'"):
        open_source(files[:2], "y")


def test_a_trained_model_knows_a_column_with_its_unit_and_without(files: list[Path]) -> None:
    trained = open_source(files[:1], "Ausbeute")
    assert trained.plan is not None
    known: Any = {name: {} for name in trained.fields["features"].columns}
    files[0].with_name("new.csv").write_text("Stoff,temperatur [°C],Fluss [ml/h]\nB,80.5,900\n")
    parquet.write_table(
        arrow.table({"Fluss (ml/h)": [900.0], "Stoff": ["B"], "TEMPERATUR": [80.5]}),
        files[0].with_name("new.parquet"),
    )
    for name in ("new.csv", "new.parquet"):
        source = open_source([files[0].with_name(name)], known=known, plan=trained.plan)
        assert source.read(0, 1)["features"].tolist() == [[80.5, 900, 0, 1]]
    files[0].write_text("Stoff,Temperatur [K],Fluss\nB,353.5,900\n")
    with raises(DataError, file=files[0], column="Temperatur"):
        open_source(files[:1], known=known, plan=trained.plan)
    assert open_source(files[1:2], "Ausbeute").label == "label"  # Ausbeute [%]


def test_columns_of_another_language(files: list[Path]) -> None:
    french = "Température;Rendement;Stoff;Débit\n80,5;60,5;A;900\n81,5;61,5;B;901\n"
    files[1].write_text(french, encoding="utf-8")
    said = read_words(rename=["Température=Temperatur Débit=Fluss", "Rendement=Ausbeute"])
    source = open_source(files[:2], "Ausbeute", plan=said.with_words(read_words(["Zeit=drop"])))
    assert source.read(3, 4)["features"].tolist() == [[80.5, 900, 1, 0]]
    known: Any = {name: {} for name in source.fields["features"].columns}
    assert source.plan is not None
    # a trained model keeps the names
    new = open_source(files[1:2], known=known, plan=source.plan)
    assert new.read(1, 2)["features"].tolist() == [[81.5, 901, 0, 1]]
    with raises(ConfigError, match="'Rendement'", option="--rename"):
        read_words(rename=["Rendement"])


def test_a_model_takes_the_mean_of_a_column_that_is_left_out_or_empty(files: list[Path]) -> None:
    trained = open_source(files[:1], "Ausbeute", missing=True)
    assert trained.plan is not None
    known: Any = {name: {} for name in trained.fields["features"].columns}
    given: Any = {"known": known, "missing": True, "plan": trained.plan}
    files[1].write_text("Stoff,Temperatur\nB,80.5\n")
    with raises(DataError, file=files[1], column="Fluss") as caught:
        open_source(files[1:2], **given)
    assert "--read NAME=drop" in caught.value.remedy
    dropped = given | {"plan": trained.plan.with_words(read_words(["Fluss=drop"]))}
    found = open_source(files[1:2], **dropped).read(0, 1)["features"]
    np.testing.assert_array_equal(found, [[80.5, np.nan, 0, 1]])
    files[1].write_text("Stoff,Temperatur,Fluss\n,80.5,\n,81.5,\n")
    found = open_source(files[1:2], **given).read(0, 1)["features"]
    np.testing.assert_array_equal(found, [[80.5, np.nan, np.nan, np.nan]])
