"""The README's "Your own data" and docs/start/own-data.md, from an empty directory."""

from __future__ import annotations

import tomllib
import zipfile

import numpy as np
import pandas as pd

from tests.jobs.helpers import has_line
from tests.jobs.manual import inputs
from tests.jobs.manual.pages import checks

PAGE = "docs/start/own-data.md"


@checks("README.md", commands="mpidl init")
def test_readme_trains_and_predicts(terminal, commands):
    terminal.run(commands)
    parts = {path.name for path in (terminal.folder / "data/mine").iterdir() if path.is_dir()}
    assert parts == {"train", "validation", "test"}
    labels = pd.read_csv(terminal.folder / "predictions.csv")["label"]
    assert np.mean(labels == np.load(terminal.folder / "mine.npz")["y"]) > 0.9


@checks(PAGE, commands="look plants.csv", compare="plants-low")
def test_table_to_predictions(terminal, commands, compare):
    folder, new = terminal.folder, inputs.plants(12, seed=1)
    inputs.plants(150).to_csv(folder / "plants.csv", index=False)
    new.drop(columns="species").to_csv(folder / "new.csv", index=False)
    output = terminal.run_pooled(commands)
    assert all(name in output for name in (*new.columns, *inputs.SPECIES))
    assert terminal.read_json("data/plants/test/manifest.json")["samples"] == 15
    assert tomllib.loads((folder / "run.toml").read_text())["model"]["name"] == "mlp"
    assert list(pd.read_csv(folder / "predictions.csv")["class"]) == list(new["species"])

    output = terminal.run_pooled(compare)
    assert "plants-low" in output and "0.0006" in output
    assert (folder / "runs.png").read_bytes().startswith(b"\x89PNG")


@checks(PAGE, commands="final.toml", shown="with best.h5")
def test_validation_and_test_sets(terminal, commands, shown):
    inputs.plants(150).to_csv(terminal.folder / "plants.csv", index=False)
    output = terminal.run_pooled(commands)
    terminal.assert_shown(shown, output)
    assert output.count("test accuracy") == 1 < output.count("validation accuracy")
    assert has_line(output, "30 samples", "best.h5")


@checks(PAGE, commands="look photos")
def test_photos_to_predictions(terminal, commands):
    inputs.write_photos(terminal.folder / "photos", 10)
    inputs.write_photos(terminal.folder / "new", 1, seed=1)
    assert "128" in terminal.run_pooled(commands)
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


@checks(PAGE, first="february.xlsx", later="april.csv")
def test_several_files_then_fine_tuning(terminal, first, later):
    folder = terminal.folder
    inputs.reactor(100, 1).to_csv(folder / "January 2024.csv", index=False, sep=";", decimal=",")
    write_workbook(folder / "february.xlsx", inputs.reactor(100, 2))
    inputs.reactor(100, 3).iloc[:, ::-1].to_parquet(folder / "march.parquet")
    inputs.reactor(60, 4).iloc[:, ::-1].to_csv(folder / "april.csv", index=False)
    terminal.run_pooled(first)
    assert terminal.read_json("data/reactor/train/manifest.json")["samples"] == 240
    assert terminal.prepare("init data/reactor", "train run.toml --set train.epochs=8")["r2"] > 0.95

    terminal.run_pooled(later)
    terminal.prepare("predict runs/reactor-april april.csv --out april-predicted.csv")
    predicted = pd.read_csv(folder / "april-predicted.csv")["value"]
    assert np.abs(predicted - inputs.reactor(60, 4)["yield"]).mean() < 2
