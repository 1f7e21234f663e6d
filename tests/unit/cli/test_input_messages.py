"""Commands use and name what their input files record: cells, sheets and hyperparameters."""

import re
from pathlib import Path
from unittest.mock import Mock

import h5py
import numpy as np
import pytest

from mpidl.cli.main import main
from tests.support.data.workbooks import write_workbook
from tests.support.training.outcome import (
    command,
    in_temporary_folder,  # noqa: F401
    shard_arrays,
    train,
)


@pytest.mark.parametrize("options", ["--split 0.5,0.5", "--frames 3 --ahead 1", "--missing mean"])
@pytest.mark.parametrize("cell", ["-inf", "1e300"])
def test_an_infinite_cell_is_located(capsys, cell, options):
    rows = [f"{row}.5,{cell if row == 6 else row / 7},{row}.25" for row in range(20)]
    Path("table.csv").write_text("\n".join(["a,b,c", *rows]))
    assert main(f"shard table.csv --label c {options} --out data".split())
    error = capsys.readouterr().err
    assert "line 8 " in error and "column 'b'" in error
    command(f"shard table.csv --label c {options} {find_imputation(error)} --out data")


def find_imputation(error):
    return re.search(r"--missing-value \S+ --missing mean", error)[0]


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("line", ["shard", "index", "index --missing mean"])
def test_an_infinity_in_an_array_can_be_imputed_as_advised(capsys, line):
    x = np.arange(60.0).reshape(20, 3)
    x[5, 1] = np.inf
    with h5py.File("a.h5", "w") as file:
        file["x"], file["label"] = x, np.arange(20) % 2
    main(f"{line} a.h5 --out first".split())
    command(f"shard a.h5 {find_imputation(capsys.readouterr().err)} --out data")


def test_only_sheets_with_cells_are_listed(capsys):
    pytest.importorskip("python_calamine")
    write_workbook(Path("book.xlsx"), [[["a", "b"], [0.5, 1.5], [2.5, 0.1]], [], [[1]]])
    command("shard book.xlsx --label b --out data")
    assert "and not 'S3' (" in capsys.readouterr().err


@pytest.mark.parametrize("row", ["", "[{row}]"])
def test_files_that_a_table_has_listed_are_predicted_without_it(row):
    rng = np.random.default_rng(0)
    Path("scans").mkdir()
    for number in range(10):
        with h5py.File(f"scans/{number}.h5", "w") as file:
            file["image"] = rng.normal(size=(2, 4, 5) if row else (4, 5)).astype("f4")
    Path("list.csv").write_text("file,row,y\n" + "".join(f"{n}.h5,0,{n}.5\n" for n in range(10)))
    splits = "--split 0.8,0.2 --split-names train,validation"
    command(f"shard list.csv scans --feature {{file}}:image{row} --label y {splits} --out data")
    train()
    command("predict run list.csv scans --out all.npz")
    command("predict run scans/3.h5 --out one.npz")
    with np.load("one.npz") as one, np.load("all.npz") as listed:
        assert one["value"][0] == pytest.approx(listed["value"][3])


NET = """
import torch

class Net(torch.nn.Linear):
    def __init__(self, activation="relu", sizes=(1, 2), gain=1.0):
        super().__init__(3, 1)
        self.hparams = {"activation": activation, "sizes": sizes, "gain": gain}

    def predict_step(self, batch):
        return getattr(torch, self.hparams["activation"])(self(batch["x"]))
"""


@pytest.mark.core("tanh")
@pytest.mark.ci
@pytest.mark.parametrize("activation", ["relu", "tanh"])
def test_other_hyperparameters_of_a_lightning_checkpoint(capsys, monkeypatch, activation):
    torch = pytest.importorskip("torch")
    Path("net.py").write_text(NET)
    saved = {"activation": activation, "sizes": [1, 2], "gain": 1, "unused": 3}
    state = torch.nn.Linear(3, 1).state_dict()
    torch.save({"state_dict": state, "hyper_parameters": saved}, "last.ckpt")
    x = np.random.default_rng(0).normal(size=(24, 3)).astype("f4")
    shard_arrays({"x": x, "y": x[:, 0]}, 16)
    train(model={"name": "net.py:Net", "weights": "last.ckpt", "allow_pickle": True})
    assert ("set model.activation=tanh" in capsys.readouterr().err) == (activation == "tanh")
    weights = "--weights last.ckpt --allow-pickle"
    predict = f"predict net.py:Net data/train {weights} --overwrite --out p.npz"
    results = []
    monkeypatch.setattr(torch, "load", load := Mock(wraps=torch.load))
    for option in "", f"--model-arg activation={activation}", "--model-arg activation=sin":
        command(f"{predict} {option}")
        with np.load("p.npz") as file:
            results += [array for array in file.values() if array.dtype.kind == "f"]
    unset, same, other = results
    assert load.call_count == 3
    assert np.array_equal(unset, same) and not np.allclose(unset, other)
    # A value that the constructor changes cannot be restored.
    Path("fixed.py").write_text(NET.replace('"gain": gain', '"gain": 2 * gain'))
    assert main(predict.replace("net.py", "fixed.py").split())
    assert "--model-arg gain=1" in capsys.readouterr().err
