"""docs/guide/table.md and docs/guide/data.md, from an empty directory."""

from __future__ import annotations

import tomllib
import zipfile

import numpy as np
import pandas as pd
import pytest

from tests.jobs.helpers import epochs_done, has_line
from tests.jobs.manual import inputs
from tests.jobs.manual.pages import TABLE_CHAPTER, checks, shows
from tests.paths import ROOT
from tests.support.manual.own_data import SHARD_PHOTOS

PAGE = "docs/guide/data.md"


@pytest.mark.slow
@shows(TABLE_CHAPTER, "12 predictions")
@shows(PAGE, "in data/held-out", "[model]")
@checks(TABLE_CHAPTER, data="columns = 2", commands="look plants.csv")
@checks(PAGE, shown="with best.h5", more="--like")
def test_table_to_predictions(terminal, data, commands, shown, more):
    folder = terminal.folder
    terminal.save("make_data.py", data)
    output = terminal.run_pooled(commands)
    terminal.assert_shown(shown, output)
    assert output.count("\ntest accuracy") == 1 < output.count("validation accuracy")
    assert has_line(output, "30 samples", "best.h5")
    terminal.run("cat run.toml")
    assert tomllib.loads((folder / "run.toml").read_text())["model"]["name"] == "mlp"
    assert list(pd.read_csv(folder / "predictions.csv")["class"]) == list(inputs.SPECIES) * 4

    assert epochs_done(terminal.run_pooled(more)) == 5
    assert terminal.read_json("runs/later/config.json")["model"]["weights"].count("runs/plants")


def test_photos_to_predictions(terminal):
    assert f"`{SHARD_PHOTOS}`" in (ROOT / TABLE_CHAPTER).read_text()
    inputs.write_photos(terminal.folder / "photos", 10)
    inputs.write_photos(terminal.folder / "new", 1, seed=1)
    terminal.run_pooled(SHARD_PHOTOS)
    terminal.run_pooled(
        "mpidl init data/photos\n"
        "mpirun -n 2 mpidl train run.toml --set train.epochs=2\n"
        "mpidl predict runs/photos new --out predictions.csv"
    )
    predictions = pd.read_csv(terminal.folder / "predictions.csv")
    assert list(predictions["class"]) == list(inputs.SPECIES)


def write_workbook(path, table):
    """Write the smallest .xlsx file that holds a table of numbers."""
    schemas = "http://schemas.openxmlformats.org"
    main = f'xmlns="{schemas}/spreadsheetml/2006/main"'
    relations = f"{schemas}/officeDocument/2006/relationships"
    rows = ["".join(f'<c t="inlineStr"><is><t>{name}</t></is></c>' for name in table)]
    rows += ["".join(f"<c><v>{value}</v></c>" for value in row) for row in table.to_numpy()]
    cells = "".join(f"<row>{row}</row>" for row in rows)
    parts = {
        "[Content_Types].xml": f'<Types xmlns="{schemas}/package/2006/content-types"/>',
        "xl/workbook.xml": f'<workbook {main} xmlns:r="{relations}"><sheets>'
        '<sheet name="data" sheetId="1" r:id="s"/></sheets></workbook>',
        "xl/worksheets/sheet1.xml": f"<worksheet {main}><sheetData>{cells}</sheetData></worksheet>",
    }
    for name, kind, target in (
        ("_rels/.rels", "officeDocument", "xl/workbook.xml"),
        ("xl/_rels/workbook.xml.rels", "worksheet", "worksheets/sheet1.xml"),
    ):
        parts[name] = (
            f'<Relationships xmlns="{schemas}/package/2006/relationships">'
            f'<Relationship Id="s" Type="{relations}/{kind}" Target="{target}"/></Relationships>'
        )
    with zipfile.ZipFile(path, "w") as archive:
        for name, text in parts.items():
            archive.writestr(name, text)


def test_several_files_then_fine_tuning(terminal):
    folder = terminal.folder
    inputs.reactor(100, 1).to_csv(folder / "January 2024.csv", index=False, sep=";", decimal=",")
    write_workbook(folder / "february.xlsx", inputs.reactor(100, 2))
    inputs.reactor(100, 3).iloc[:, ::-1].to_parquet(folder / "march.parquet")
    inputs.reactor(60, 4).iloc[:, ::-1].to_csv(folder / "april.csv", index=False)
    files = "'January 2024.csv' february.xlsx march.parquet"
    terminal.prepare(f"shard {files} --label yield --out data/reactor --split 0.8,0.2")
    assert terminal.read_json("data/reactor/train/manifest.json")["samples"] == 240
    assert terminal.prepare("init data/reactor", "train run.toml --set train.epochs=8")["r2"] > 0.95

    terminal.prepare(
        "shard april.csv --like data/reactor --out data/april",
        """train run.toml --set 'data.train=["data/reactor/train", "data/april"]' """
        "--set model.weights=runs/reactor --set train.output=runs/april --set train.epochs=5",
        "predict runs/april april.csv --out april-predicted.csv",
    )
    predicted = pd.read_csv(folder / "april-predicted.csv")["value"]
    assert np.abs(predicted - inputs.reactor(60, 4)["yield"]).mean() < 2
