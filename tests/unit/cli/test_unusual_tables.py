"""Tables with unusual columns, also as the input of a custom step."""

import pickle
from pathlib import Path

import msgspec
import numpy as np
import pytest

import mpidl
from mpidl.cli.main import main
from mpidl.data.schema.plan import ColumnPlan, ReadingPlan
from mpidl.data.storage.hdf5 import h5py
from mpidl.data.storage.mixture import Mixture
from mpidl.errors import DataError
from mpidl.importers.formats import open_source
from mpidl.importers.tables.hdf5_table import Hdf5Table
from mpidl.task.spec import StepData
from tests.support.training.outcome import command, in_temporary_folder  # noqa: F401

pytestmark = pytest.mark.ci
ROWS = np.random.default_rng(0).normal(size=(8, 3)).astype("f4")
MODULES = """
import torch

class Step(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.scale = torch.nn.Parameter(torch.ones(()))
        self.calls = 0

    def training_step(self, batch):
        return self.scale * batch["features"].mean()

    def validation_step(self, batch):
        self.calls += 1
        return torch.tensor([float(cell) for cell in batch["a"]]).mean() * self.calls

    def predict_step(self, batch):
        return {"got": batch["features"], "has_label": batch["features"] * 0 + ("label" in batch)}
"""


def write_table(name, header, rows=ROWS):
    np.savetxt(name, rows, "%s", ",", header=header, comments="")


def train(model, options=""):
    Path("run.toml").write_text(
        f'data.train = "data"\nmodel.name = "{model}"\n'
        'train = {epochs = 1, global_batch = 8, micro_batches = 1, output = "run"}'
    )
    command(f"train run.toml {options}")


def predict(arguments):
    command(f"predict run {arguments} --out p.npz --overwrite")
    return np.load("p.npz")


@pytest.fixture
def modules():
    pytest.importorskip("torch")
    Path("job.py").write_text(MODULES)


def test_a_step_reads_a_table_in_several_ways(modules, capfd):
    write_table("a.csv", "a,b,kind", np.c_[ROWS[:, :2], ["u", "v"] * 4])
    command("shard a.csv --label kind --out data")
    train("job.py:Step")
    write_table("b.csv", "p,q,r")
    np.testing.assert_equal(
        predict("b.csv --format csv --feature q --feature r --by-position")["got"], ROWS[:, 1:]
    )
    assert main(["predict", "run", "b.csv", "--format", "csv", "--out", "q.npz"])
    assert "no column 'a'" in capfd.readouterr().err
    pytest.importorskip("pandas").DataFrame({"features": [*ROWS]}).to_parquet("c.parquet")
    np.testing.assert_equal(predict("c.parquet --format parquet")["got"], ROWS)
    write_table("d.csv", "a,b,kind", np.c_[ROWS[:, :2], ["w", "z"] * 4])
    assert predict("d.csv --format csv --label kind")["has_label"].all()
    capfd.readouterr()
    command("evaluate run --data a.csv --json")
    loss = msgspec.json.decode(capfd.readouterr().out)["loss"]
    assert loss == pytest.approx(ROWS[:, 0].mean(), rel=1e-5)


def test_a_step_without_stored_columns_takes_them_from_its_dataset(modules, monkeypatch, capfd):
    write_table("a.csv", "a,b,mass")
    command("shard a.csv --label mass --out data")
    with monkeypatch.context() as patch:
        patch.setattr(StepData, "of", lambda *_, **__: msgspec.UNSET)
        train("job.py:Step")
    write_table("b.csv", "b,a", ROWS[:, [1, 0]])
    np.testing.assert_equal(predict("b.csv --format csv")["got"], ROWS[:, :2])
    write_table("c.csv", "p,q", ROWS[:, :2])
    assert main(["predict", "run", "c.csv", "--format", "csv", "--out", "q.npz"])
    assert "--by-position" in capfd.readouterr().err
    np.testing.assert_equal(predict("c.csv --format csv --by-position")["got"], ROWS[:, :2])
    command("shard a.csv --label mass --rows 0:4 --out data --overwrite")
    assert main(["predict", "run", "b.csv", "--format", "csv", "--out", "q.npz"])
    np.testing.assert_equal(predict("b.csv --format csv --by-position")["got"], ROWS[:, [1, 0]])


def test_a_trained_missing_value_leaves_the_ids_alone(modules):
    np.savez("a.npz", features=np.where(ROWS > 1, -999, ROWS))
    command("shard a.npz --missing mean --missing-value=-999 --out data")
    train("job.py:Step")
    np.savez("b.npz", features=np.full((2, 3), -999.0), id=[7, 9])
    result = predict("b.npz")
    assert result["key"].tolist() == [7, 9]
    np.testing.assert_allclose(result["got"][0], ROWS.mean(axis=0, where=ROWS <= 1), rtol=1e-5)


def test_a_kept_column_prevents_neither_a_mixture_nor_a_resume():
    write_table("a.csv", "a,w,mass")
    write_table("gap.csv", "a,w,mass", np.where(np.eye(8, 3) * [0, 1, 0], np.nan, ROWS))
    command("shard gap.csv --label mass --read w=other --out data")
    command("shard a.csv --label mass --read w=other --out kept")
    for folders in (["kept", "data"], ["data", "kept"]):
        with Mixture([*map(mpidl.Reader, folders)]) as mixture:
            assert mixture.read([(0, 16)]).keys() == {"features", "label"}
    train("mlp")
    train("mlp", "--resume --set data.train=kept --set train.epochs=2")
    assert Path("run/checkpoints/step-00000002.h5").exists()


def read_column(name, *arguments):
    return next(iter(Hdf5Table([Path("a.h5")], *arguments).read([name], 0, 2)))[0].to_pylist()


def test_categories_without_numbers_or_without_a_table_give_their_codes():
    with h5py.File("a.h5", "w") as file:
        file["df/table"] = np.array([(1, -1), (0, -1)], [("size", "i1"), ("empty", "i1")])
        file["df/table"].attrs.update(size_meta="category", empty_meta="category")
        file["df"].attrs["pandas_type"] = "frame_table"
        file["df/meta/size/meta/table"] = np.array([("S",), ("L",)], [("values", "S1")])
    assert read_column("size", "df") == ["L", "S"]
    assert read_column("size", "df", ReadingPlan({"size": ColumnPlan(kind="number")})) == [1, 0]
    assert read_column("empty", "df") == [-1, -1]


@pytest.mark.parametrize(("names", "wanted"), [([0, 1], None), (["u", "u"], "df")])
def test_another_table_of_the_file_does_not_matter(names, wanted):
    with h5py.File("a.h5", "w") as file:
        file["df"] = np.array([(1,), (2,)], [("a", "i4")])
        file["other"] = np.zeros(2, [("block", "f4", 2)])
        file["other"].attrs["block_kind"] = np.bytes_(pickle.dumps(names, 0))
    assert read_column("a", wanted) == [1, 2]
    if wanted:
        with pytest.raises(DataError, match="several columns 'u'"):
            read_column("u", "other")


def test_booleans_in_the_fixed_format_are_not_called_damaged():
    with h5py.File("a.h5", "w") as file:
        file["df/axis0"] = file["df/block0_items"] = np.array([b"p", b"q"])
        file["df"].attrs.update(pandas_type="frame", nblocks=1)
        bits = h5py.h5t.STD_B8LE
        values = h5py.h5d.create(file.id, b"df/block0_values", bits, h5py.h5s.create_simple((2, 2)))
        values.write(h5py.h5s.ALL, h5py.h5s.ALL, np.array([[0, 1], [0, 0]], "u1"), bits)
    assert read_column("q", None) == [1, 0]


def test_a_group_may_be_named_like_an_index_of_pytables():
    with h5py.File("a.h5", "w") as file:
        file["x"] = ROWS + 1
        file["_i_x/q"] = ROWS
    np.testing.assert_equal(open_source([Path("a.h5")], features=["_i_x/q"]).read(0, 8)["q"], ROWS)
