"""Operations that work for every format: merging by variable, and the past of a target."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.data import Reader
from mpidl.data.schema.manifest import load_manifest
from mpidl.data.schema.plan import training_options
from mpidl.data.storage.hdf5 import h5py
from mpidl.errors import DataError
from mpidl.importers.formats import open_source
from tests.support.raising import raises

pytestmark = pytest.mark.ci

TAS, PR = np.random.default_rng(0).random((2, 12, 4, 6), np.float32)
SUFFIXES = ("nc", "zarr", "h5", "npz")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch, context):
    monkeypatch.chdir(tmp_path)


def write(path, start=0, lat=(0, 1, 2, 3), **arrays):
    if path.suffix == ".npz":
        np.savez(path, **arrays)
    elif path.suffix == ".h5":
        with h5py.File(path, "w") as file:
            file.update(arrays)
    else:
        xarray = pytest.importorskip("xarray")
        dims = {1: ("time",), 2: ("lat", "lon"), 3: ("time", "lat", "lon")}
        data = xarray.Dataset({n: (dims[a.ndim], a) for n, a in arrays.items()})
        data["lon"] = "lon", np.arange(6.0), {"units": "degrees_east"}
        data["lat"] = "lat", np.float64(lat), {"units": "degrees_north"}
        if steps := data.sizes.get("time"):
            data["time"] = "time", start + np.arange(steps), {"units": "days since 2000-01-01"}
        data.to_zarr(path) if path.suffix == ".zarr" else data.to_netcdf(path, engine="h5netcdf")
    return path


@pytest.mark.ci("*-zarr", "*-h5", "*-npz")
@pytest.mark.slow
@pytest.mark.parametrize("suffix", SUFFIXES)
@pytest.mark.parametrize("features", [(), ("tas",)])
def test_files_with_one_variable_each_are_merged(tmp_path, suffix, features):
    paths = [write(tmp_path / f"a.{suffix}", tas=TAS), write(tmp_path / f"b.{suffix}", pr=PR)]
    source = open_source(paths, "pr", features=features)
    assert {name: f.role for name, f in source.fields.items()} == {"tas": "feature", "pr": "label"}
    np.testing.assert_equal(source.read(2, 9), {"tas": TAS[2:9], "pr": PR[2:9]})


def test_variables_may_be_cut_into_different_periods_or_be_static(tmp_path):
    paths = [
        write(tmp_path / "orog.nc", orog=TAS[0]),
        *(write(tmp_path / f"pr{n}.nc", n, pr=PR[n : n + 4]) for n in (0, 4, 8)),
        *(write(tmp_path / f"tas{n}.nc", n, tas=TAS[n : n + 6]) for n in (0, 6)),
    ]
    expected = {"tas": TAS, "pr": PR, "orog": np.stack([TAS[0]] * 12)}
    np.testing.assert_equal(open_source(paths, "pr").read(0, 12), expected)
    trained = open_source(paths, "pr", features=["tas", "orog"])
    options = training_options(
        {name: trained.fields[name] for name in ("tas", "orog")},
        trained.labels,
        "number",
        trained.plan,
        {},
    )
    np.testing.assert_equal(open_source(paths, **options).read(0, 12), expected)


@pytest.mark.ci("other1-'lat'", "other2-no label")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("other", "what"),
    [
        ({"pr": PR, "start": 1}, "'time'"),
        ({"pr": PR, "lat": (4, 2, 1, 0)}, "'lat'"),
        ({"pr": PR[1:]}, "no label"),
    ],
)
def test_variables_of_other_times_or_grids_are_rejected(tmp_path, other, what):
    paths = [write(tmp_path / "a.nc", tas=TAS), write(tmp_path / "b.nc", **other)]
    with raises(DataError, match=what, file=paths[1]):
        open_source(paths, "pr")


def test_tables_with_the_same_key_are_merged(tmp_path):
    paths = [tmp_path / "a.csv", tmp_path / "b.csv"]
    paths[0].write_text("id,x\n7,0.5\n9,1.5\n")
    paths[1].write_text("id,y\n7,b\n9,a\n")
    samples = open_source(paths).read(0, 2)
    assert samples["features"].tolist() == [[0.5], [1.5]] and samples["label"].tolist() == [1, 0]
    paths[1].write_text("id,y\n9,a\n7,b\n")
    with raises(DataError, match="--label-files"):
        open_source(paths)


def predict(files, *options, model='name = "mlp", hidden = [2]'):
    """Shard the files, train a step, and return the number of predictions for the same files."""
    assert main(["shard", *files, *options, "--out", "data"]) == 0
    Path("run.toml").write_text(
        f'data.train = "data"\nmodel = {{{model}}}\n'
        'train = {max_steps = 1, global_batch = 4, output = "run"}\n'
    )
    assert main(["train", "run.toml"]) == 0
    assert main(["predict", "run", *files, "--out", "out.npz"]) == 0
    return len(np.load("out.npz")["sample"])


@pytest.mark.ci("nc")
@pytest.mark.slow
@pytest.mark.parametrize("suffix", SUFFIXES)
def test_a_forecast_takes_the_past_of_its_target(tmp_path, suffix):
    series = TAS[:, 0, 0].copy()
    name = write(tmp_path / f"a.{suffix}", tas=series, pr=PR).name
    roles = ("--feature", "tas", "--label", "tas")
    assert main(["shard", name, *roles, "--frames", "3", "--out", "data"]) == 1
    assert predict([name], *roles, "--frames", "3", "--ahead", "1") == 10
    fields = load_manifest("data").fields
    assert [name for name, field in fields.items() if field.role == "feature"] == ["tas_past"]
    first = Reader("data").read([(0, 1)])
    np.testing.assert_equal([first["tas_past"][0], first["tas"][0]], [series[:3], series[3]])


def test_a_language_model_remembers_its_text_column(tmp_path):
    row = json.dumps({"title": "a", "body": "water boils"})
    (tmp_path / "a.jsonl").write_text(f"{row}\n" * 8)
    model = 'name = "gpt", width = 8, depth = 1, heads = 1'
    assert predict(["a.jsonl"], "--text", "body", "--window", "8", model=model) == 11


@pytest.mark.parametrize(
    ("text", "encoding", "option"),
    [
        ("почва,y\nил,0\nторф,1\n", "cp1251", "--encoding=cp1251"),
        ("x~y\n1~0\n2~1\n", "ascii", "--separator=~"),
    ],
    ids=["encoding", "separator"],
)
def test_a_model_remembers_the_dialect_of_its_table(text, encoding, option):
    header, _, rows = text.partition("\n")
    Path("a.csv").write_text(f"{header}\n{rows * 4}", encoding)
    assert predict(["a.csv"], option) == 8
    Path("b.csv").write_text(text.replace("~", ","), "utf-8")
    assert main(["predict", "run", "b.csv", "--out", "b.npz"]) == 0
    np.testing.assert_allclose(
        np.load("b.npz")["probability"], np.load("out.npz")["probability"][:2], 1e-5
    )
