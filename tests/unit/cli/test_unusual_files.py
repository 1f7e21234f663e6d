"""Files and folders whose names or layout could mislead the commands."""

import json
import os
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.data.schema.manifest import load_manifest
from mpidl.errors import DataError
from mpidl.importers.hdf5 import discovery as hdf5_discovery
from mpidl.importers.planning import inspection
from tests.promise.generated.files import write_arrays as write_named
from tests.support.data.planned import make_runner, read_dataset, write_arrays
from tests.support.raising import raises

run = pytest.fixture(make_runner, name="run")
pytestmark = pytest.mark.ci
MODULES = """
import torch

class Step(torch.nn.Linear):
    def __init__(self):
        super().__init__(1, 1)

    def training_step(self, batch):
        return self.weight.square().sum()

    def predict_step(self, batch):
        return dict(batch)

class Strict(Step):
    def predict_step(self, batch):
        return {"count": (lambda x, y: y)(**batch)}
"""


def normal(*shape):
    return np.random.default_rng(len(shape)).normal(size=shape).astype("f4")


def train_step(run, name):
    pytest.importorskip("torch")
    Path("net.py").write_text(MODULES)
    Path("run.toml").write_text('data.train = "data"\ntrain.output = "run"\ntrain.global_batch = 8')
    run(f"train run.toml --set model.name=net.py:{name}")


@pytest.mark.parametrize("command", ["index", "shard"])
def test_a_custom_step_takes_finished_windows_as_they_are(run, command):
    write_arrays("series.h5", {"u": normal(20, 5)})
    run(f"{command} series.h5 --feature u --label u --frames 3 --ahead 1 --out data")
    train_step(run, "Step")
    np.savez("events", u_past=normal(7, 3, 5), u=normal(7, 5))
    run("predict run events.npz --out finished.npz")
    np.testing.assert_array_equal(np.load("finished.npz")["u_past"], normal(7, 3, 5))
    run("predict run series.h5 --out cut.npz")
    np.testing.assert_array_equal(np.load("cut.npz")["u_past"][1], normal(20, 5)[1:4])


@pytest.mark.parametrize("module", ["Step", "Strict"])
def test_predict_step_gets_the_other_arrays_if_it_accepts_them(run, module):
    arrays = {"x": normal(16, 4), "y": normal(16), "event": np.arange(16), "map": normal(16, 2, 3)}
    write_arrays("a.h5", arrays)
    run("index a.h5 --feature x --label y --out data")
    train_step(run, module)
    run("predict run a.h5 --out out.npz")
    for name, values in (arrays if module == "Step" else {"count": arrays["y"]}).items():
        np.testing.assert_array_equal(np.load("out.npz")[name], values)


@pytest.mark.parametrize("command", ["index", "shard --format hdf5"])
@pytest.mark.parametrize("dimension", ["depth", "level", "frequency"])
@pytest.mark.parametrize("options", ["--label k", "--feature k", "--label k --feature id"])
def test_an_array_along_the_samples_has_a_value_for_each(run, command, dimension, options):
    pytest.importorskip("xarray")
    arrays = {"s": ((dimension, "band"), normal(30, 9)), "k": ((dimension,), normal(30))}
    write_named("a.nc", arrays | {"id": ((dimension,), normal(30) + 1)})
    run(f"{command} a.nc --feature s {options} --out data")
    read = read_dataset("data")
    np.testing.assert_array_equal(read["s"], normal(30, 9))
    np.testing.assert_array_equal(read["k"], normal(30))


def test_a_repeated_label_gets_a_note(run):
    pytest.importorskip("xarray")
    write_named("a.nc", {"s": (("time", "band"), normal(30, 9)), "k": (("band",), normal(9))})
    assert "same array" in run("index a.nc --feature s --label k --out data")
    assert read_dataset("data")["k"].shape == (30, 9)


@pytest.mark.parametrize("pattern", ["sensor{}", "run{}/u"])
def test_look_scans_all_similar_arrays_up_to_a_limit(run, pattern, monkeypatch):
    arrays = {pattern.format(number): normal(5) for number in range(60)}
    arrays[pattern.format(9)][:2] = np.nan  # the last one in the file's order
    write_arrays("a.h5", arrays)
    (part,) = json.loads(run("look a.h5 --json"))["parts"]
    assert {name: field["nan"] for name, field in part["fields"].items() if field["nan"]} == {
        pattern.format(9): 2
    }
    text = run("look a.h5")
    assert len(part["fields"]) == 60 and "2 NaN" in text and "more arrays" in text
    for module in (inspection, hdf5_discovery):
        monkeypatch.setattr(module, "MAX_OBJECTS", 70 if "/" in pattern else 50)
    assert "skipped 59" in run("look a.h5")


@pytest.mark.parametrize("key", ["group", "trajectory", "row"])
def test_a_series_column_is_no_place_in_the_files(run, key):
    for year in (2020, 2021, 2022):
        rows = [
            f"{year}-{m:02}-01,{k},{year + m / 16 + ord(k) / 1e4}\n"
            for m in range(1, 13)
            for k in "abc"
        ]
        Path(f"{year}.csv").write_text(f"date,{key},level\n" + "".join(rows))
    options = "--feature level --label level --frames 2 --ahead 1 --split 0.8,0.2"
    run(f"shard 2020.csv 2021.csv 2022.csv {options} --out data")
    assert read_dataset("data/train")["label"].max() <= read_dataset("data/test")["label"].min()


def test_an_hdf5_file_does_not_hide_the_tables_of_a_folder(run):
    parquet = pytest.importorskip("pyarrow.parquet")
    from pyarrow import table

    Path("raw").mkdir()
    parquet.write_table(table({"a": normal(9), "label": np.arange(9) % 2}), "raw/part.parquet")
    write_arrays("raw/weights.h5", {"w": normal(4, 3)})
    assert "--format hdf5 or --format parquet" in run("shard raw --out tables", fails=True)
    assert "weights.h5" in run("shard raw --label label --out tables")
    assert "part.parquet" in run("shard raw --feature w --out arrays")
    assert "warning" not in run("shard raw --format parquet --out selected")
    assert [load_manifest(name).samples for name in ("tables", "arrays")] == [9, 4]


def test_a_large_plot_does_not_hide_the_hdf5_file_of_a_folder(run):
    image = pytest.importorskip("PIL.Image")
    Path("raw").mkdir()
    write_arrays("raw/a.h5", {"x": normal(40, 3)})
    image.fromarray(normal(100, 50).view("u1")).save("raw/plot.png")
    run("shard raw --out one")  # a single image is no dataset
    assert load_manifest("one").samples == 40
    image.fromarray(normal(100, 50).view("u1")).save("raw/other.png")
    assert "--format hdf5 or --format images" in run("shard raw --out data", fails=True)
    run("shard raw --format hdf5 --out data")
    assert load_manifest("data").samples == 40


@pytest.mark.parametrize("damage", [Path.unlink, lambda path: os.truncate(path, 100)])
def test_each_of_many_files_is_checked(run, damage):
    np.savez("a", x=normal(80, 3), y=np.arange(80) % 2)
    run("shard a.npz --out train")
    run("shard a.npz --shards 40 --out test")
    damage(Path("test/shard-00002.h5"))
    assert "shard-00002" in run("look test", fails=True)
    with raises(DataError, match="shard-00002"):
        mpidl.Reader("test")
    data = '[data]\ntrain = "train"\nvalidation = "train"\ntest = "test"'
    Path("run.toml").write_text(f'model.name = "mlp"\ntrain.global_batch = 8\n{data}')
    assert "shard-00002" in run("train run.toml", fails=True)
    assert not list(Path().rglob("step-*.h5"))


def test_a_few_plots_do_not_hide_the_hdf5_file_of_a_folder(run):
    Path("raw").mkdir()
    write_arrays("raw/a.h5", {"x": normal(40, 3)})
    for name in "ab":
        Path(f"raw/{name}.png").write_bytes(b"plot")
    run("shard raw --feature x --out data")
    assert load_manifest("data").samples == 40


@pytest.mark.core
def test_predictions_with_dates_can_be_sharded(run):
    np.savez("a", value=normal(6, 2), source_time=np.arange(6).astype("M8[s]"))
    assert "source_time" in run("shard a.npz --out data")
    assert [*read_dataset("data")] == ["value"]


@pytest.mark.core
def test_frames_of_samples_with_a_time_axis(run):
    np.savez("a", x=normal(10, 6, 2), y=np.arange(10) % 2)
    run("shard a.npz --axes sample,time,channel --frames 3 --out data")
    assert read_dataset("data")["x"].shape == (40, 3, 2)


def test_fit_with_one_hot_labels_predicts_classes(run):
    write_arrays("a.h5", {"x": normal(24, 4), "y": np.eye(3, dtype="f4")[np.arange(24) % 3]})
    run("index a.h5 --feature x --label y --out data")
    assert mpidl.fit("data", epochs=1, verbose=False).predict(normal(5, 4)).shape == (5,)


@pytest.mark.parametrize("wrap", [np.array, dict.fromkeys, iter, set])
def test_fit_takes_any_collection_of_column_names(run, wrap):
    rows = [f"{number},{number % 7},{number / 3}\n" for number in range(20)]
    Path("t.csv").write_text("a,level,b\n" + "".join(rows))
    fitted = mpidl.fit("t.csv", wrap(["b"]), epochs=1, verbose=False)
    assert fitted.settings["task"]["name"] == "regression"
    with raises(DataError, match="ndarray"):
        mpidl.fit("t.csv", np.arange(20), verbose=False)


def test_fit_splits_a_file_whose_classes_have_another_name(run):
    np.savez("a", x=normal(20, 3), kind=np.arange(20) % 2)
    assert mpidl.fit("a.npz", "kind", epochs=1, verbose=False).predict(normal(2, 3)).shape == (2,)
