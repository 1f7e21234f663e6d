"""Doubtful input is read exactly, or stops with an option that decides and works as printed."""

import re
from pathlib import Path

import h5py
import numpy as np
import pandas as pd
import pytest
from msgspec import structs

import mpidl
from mpidl.data.schema.manifest import load_manifest
from mpidl.errors import DataError
from mpidl.importers.common.encrypted import refuse_sealed
from mpidl.importers.records.files import RecordFiles
from mpidl.storage.sealed import MAGIC
from tests.support.commands import configure
from tests.support.data.opened import read_all
from tests.support.raising import raises

pytestmark = pytest.mark.usefixtures("shell")  # for its temporary folder


def read_texts(content, **options):
    Path("a.csv").write_text(content)
    with RecordFiles([Path("a.csv")], None, options) as files:
        return [next(iter(record.fields.values())) for record in files.scan()]


@pytest.mark.parametrize("options", [{}, {"text": "column1"}])
def test_a_first_record_with_numbers_may_be_a_header(options):
    content = "review,2024\ngood food,5\nslow,2\n"
    with raises(DataError, option="--header"):
        read_texts(content, **options)
    assert read_texts(content, header=True) == ["good food", "slow"]
    assert read_texts(content, header=False) == ["review", "good food", "slow"]


def test_prose_under_a_positional_name_is_a_record():
    assert read_texts("good food,5\nslow,2\n", text="column1") == ["good food", "slow"]


def test_a_last_record_with_other_numbers_may_be_a_total():
    rows = "review,stars\ngood food,5\nslow,2\nfine,4\n"
    with raises(DataError, option="--skip-footer"):
        read_texts(rows + "Total,250\n")
    assert read_texts(rows + "Total,250\n", skip_footer=0)[-1] == "Total"
    assert read_texts(rows + "Total,250\n", skip_footer=1)[-1] == "fine"
    assert read_texts(rows + "Total,11\n")[-1] == "fine"
    assert read_texts(rows + "Average,2\n")[-1] == "Average"
    assert read_texts("review,mood\ngood food,glad\nAverage,calm\n")[-1] == "Average"


def test_a_corpus_needs_no_decision_on_its_rows(shell):
    Path("a.csv").write_text("review,2024\n" + "good food,5\n" * 9 + "Total,250\n")
    shell("shard a.csv --format text --text column1 --window 4 --out data")


@pytest.mark.parametrize("command", ["shard", "index"])
def test_each_label_has_its_own_padding(shell, rng, command):
    with h5py.File("a.h5", "w") as file:
        for number in range(4):
            for name in "xuv":
                file[f"run{number}/{name}"] = rng.normal(size=(3 + number % 2, 2))
    names = "--feature */x --label */u --label */v --sample-per group"
    shell(f"{command} a.h5 {names} --pad 0 --read v=number --out data")
    shell("shard a.h5 --like data --out more")
    for arrays in map(read_all, ("data", "more")):
        assert np.isnan(arrays["u"][0, 3]).all() and not arrays["v"][0, 3].any()


@pytest.mark.parametrize("split", ["", "--split 0.5,0.5"])
def test_the_names_of_splits_are_no_input_by_default(shell, rng, split):
    table = pd.DataFrame(rng.normal(size=(12, 2)), columns=["x", "y"])
    table.assign(part=["train", "train", "test"] * 4).to_csv("a.csv", index=False)
    command = f"shard a.csv --overwrite {split}"
    remedies = re.findall(r"(?:use|add) (--\w+ [\w=]+)", shell(f"{command} --out data", fails=True))
    for number, (remedy, width) in enumerate(zip(remedies, (1, 1, 3), strict=True)):
        shell(f"{command} {remedy} --out data{number}")
        folder = f"data{number}/train" if split or not number else f"data{number}"
        assert read_all(folder)["features"].shape[1] == width
    assert len(read_all("data0/test")["features"]) == 4


@pytest.mark.parametrize(("name", "rows"), [("a.csv", 40), ("a.csv", 1500), ("a.parquet", 40)])
@pytest.mark.parametrize("spread", [3, 0.01])
def test_a_column_that_float32_cannot_resolve_is_exact(shell, rng, name, rows, spread):
    table = pd.DataFrame(rng.normal([1e7, 0, -1e6], spread, (rows, 3)), columns=["t", "u", "y"])
    table.to_csv("a.csv", index=False)
    table.to_parquet("a.parquet")
    assert "rounds" not in shell(f"shard {name} --out data")
    arrays = read_all("data")
    np.testing.assert_array_equal(arrays["features"][:, 0], table.t)
    np.testing.assert_array_equal(arrays["label"], table.y)
    shell(f"shard {name} --read t=drop --out plain")
    assert read_all("plain")["features"].dtype == np.float32


def test_new_rows_are_as_exact_as_the_training_data(shell, rng):
    table = pd.DataFrame({"t": rng.normal(1e7, 0.05, 200)})
    table.assign(y=table.t - 1e7).to_csv("a.csv", index=False)
    shell("shard a.csv --out data")
    shell(f"train {configure(Path.cwd())} --set train.global_batch=8")
    run = mpidl.load("run")
    expected = run.predict("data")
    assert len(np.unique(expected)) > 100
    np.testing.assert_allclose(run.predict("a.csv"), expected, atol=1e-6)
    np.testing.assert_allclose(run.predict(table[:1]), expected[:1], atol=1e-6)


def test_files_with_stations_in_two_orders_need_a_decision(shell):
    xarray = pytest.importorskip("xarray")
    for name, order in ("a", [5, 6, 7]), ("b", [7, 5, 6]):
        arrays = {"flow": (("time", "station"), np.eye(3)), "leak": ("time", np.arange(3))}
        xarray.Dataset(arrays, {"station": order}).to_netcdf(f"{name}.nc", engine="h5netcdf")
    for command in "shard", "index":
        command += " a.nc b.nc --feature flow --label leak --overwrite --out data"
        assert "--by-position" in shell(command, fails=True)
        shell(f"{command} --by-position")


def test_a_trained_function_is_checked_as_it_was_in_training(shell):
    xarray = pytest.importorskip("xarray")
    from mpidl.importers.opener.calling import opening_files
    from mpidl.importers.opener.function import OpenerChoice

    Path("readers.py").write_text(
        "import xarray\ndef read(path):\n    return xarray.load_dataset(path).astype('f4')\n"
    )
    for name, last in ("a.nc", 3.0), ("b.nc", 9.0):
        arrays = {"x": ("sample", [1, 2, last], {"valid_max": 5.0}), "y": ("sample", [0.5, 1, 2])}
        xarray.Dataset(arrays).to_netcdf(name, engine="h5netcdf")
    shell("shard a.nc --open readers.py:read --feature x --label y --missing mean --out data")
    assert "valid_max" in shell("shard b.nc --like data --out more", fails=True)
    stored = structs.replace(load_manifest(Path("data")).plan.opener, checks_attributes=False)
    for choice in OpenerChoice(), OpenerChoice("readers.py:read"):
        with opening_files([Path("b.nc")], choice.load(stored, None)) as opened:
            assert len(opened) == 1


def test_the_remedy_for_an_encrypted_file_names_it_and_an_output():
    Path("a b.npy").write_bytes(MAGIC)
    with raises(DataError, match="mpidl unseal 'a b.npy' --out"):
        refuse_sealed([Path("a b.npy")], "cannot be read")


def test_a_frame_is_as_exact_in_predict_as_in_fit(rng):
    table = pd.DataFrame({"t": rng.normal(1e7, 0.05, 200), "u": np.arange(200) % 2})
    run = mpidl.fit(table, table.t - 1e7, model="mlp", epochs=1, verbose=False)
    expected = run.predict(table.to_numpy())
    assert len(np.unique(expected)) > 100
    np.testing.assert_allclose(run.predict(table), expected, atol=1e-6)
    np.testing.assert_allclose(run.predict(table[:1]), expected[:1], atol=1e-6)
    table.to_csv("a.csv", index=False)
    np.testing.assert_allclose(run.predict("a.csv"), expected, atol=1e-6)
