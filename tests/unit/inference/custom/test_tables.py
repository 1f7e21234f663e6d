"""A custom step gets the same batch from a new file as from its training set."""

from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.cli.main import main
from mpidl.data.schema.manifest import load_manifest
from tests.support.training.outcome import command, in_temporary_folder  # noqa: F401

pytestmark = pytest.mark.slow

torch = pytest.importorskip("torch")
pd = pytest.importorskip("pandas")

ROWS = 16
JOB = """
import torch

class Job(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.scale = torch.nn.Parameter(torch.ones(()))

    def training_step(self, batch):
        if self.training:
            torch.save(batch, "batch.pt")
        errors = (self.scale * batch["features"].flatten(1)[:, 0] - batch["label"]).square()
        return (errors * batch["weight"]).sum(), batch["weight"].sum()

    validation_step = training_step

class Forward(Job):
    def forward(self, features):
        return {"got_features": features}

class Step(Job):
    def predict_step(self, batch):
        return {f"got_{name}": batch[name] for name in ("features", *batch)}

class Records(Job):
    def predict_step(self, batch):
        return torch.tensor([float(cell) for cell in batch["row"]])
"""


def save(frame, name):
    if name.endswith(".csv"):
        frame.to_csv(name, index=False)
    elif name.endswith(".parquet"):
        frame.to_parquet(name, index=False)
    else:
        frame.to_json(name, orient="records", lines=True)
    return name


def draw_table(rng):
    frame = pd.DataFrame({"row": np.arange(ROWS) + 0.5, "soil": ["clay", "sand"] * (ROWS // 2)})
    for name in "abc"[: rng.integers(1, 4)]:
        frame[name] = rng.normal(size=ROWS).round(3)
    frame.loc[ROWS - 1, "a"] = np.nan
    frame["weight"] = rng.uniform(1, 2, ROWS).round(3)
    frame["mass"] = rng.normal(size=ROWS).round(3)
    return frame


def train_step(name, file, micro_batches=1):
    Path("job.py").write_text(JOB)
    command(f"shard {file} --label mass --read weight=other --missing mean --out data")
    Path("run.toml").write_text(
        f'data.train = "data"\nmodel.name = "job.py:{name}"\n'
        'optim = {name = "sgd", lr = 0.001, momentum = 0, schedule = "constant"}\n'
        f'[train]\nepochs = 1\nglobal_batch = {ROWS}\noutput = "run"\n'
        f"micro_batches = {micro_batches}"
    )
    return main(["train", "run.toml"])


@pytest.mark.parametrize("seed", range(6))
def test_the_batch_of_a_new_table_equals_the_trained_one(seed, capfd):
    rng = np.random.default_rng(seed)
    frame = draw_table(rng)
    if seed % 4 == 1:
        frame["mass"] = ["heavy"] * 4 + ["light", "medium"] * 6
    suffixes = ["csv", "parquet", "jsonl"]
    assert not train_step(["Forward", "Step"][seed % 2], save(frame, f"a.{rng.choice(suffixes)}"))
    batch = torch.load("batch.pt")
    rows = batch["features"][:, 0].argsort()[5::2]  # with one category, one class and a gap
    new = frame[5::2].assign(added=1.5)
    new = new[rng.permutation(new.columns)]
    name = f"new.{suffixes[seed % 3]}"
    for dropped in ([], ["mass", "weight"]):
        command(f"predict run {save(new.drop(columns=dropped), name)} --out p.npz --overwrite")
        for field in batch if seed % 2 and not dropped else ["features"]:
            got = np.load("p.npz")[f"got_{field}"]
            np.testing.assert_array_equal(got, batch[field][rows].numpy(), strict=True)
    run = mpidl.load("run")
    assert run.evaluate(save(frame.iloc[:, ::-1], name)) == pytest.approx(run.evaluate("data"))
    command(f"evaluate run --data {name}")
    lacking = str(rng.choice(["a", "soil"]))
    for line, column in (("predict run --out q.npz", lacking), ("evaluate run --data", "mass")):
        capfd.readouterr()
        assert main([*line.split(), save(new.drop(columns=column), name)])
        assert f"no column {column!r}" in capfd.readouterr().err


def test_a_step_for_records_keeps_them():
    frame = draw_table(np.random.default_rng(0))
    assert not train_step("Records", save(frame, "a.csv"))
    command("predict run a.csv --out p.npz")
    np.testing.assert_array_equal(np.load("p.npz")["value"], frame.row)
    command("train run.toml --resume --set train.epochs=2")


@pytest.mark.parametrize("weight", [-5.0, -500.0])
def test_the_count_is_tested_for_the_global_batch(weight, capfd):
    frame = draw_table(np.random.default_rng(0))
    frame.loc[3, "weight"] = weight
    status = train_step("Step", save(frame, "a.csv"), micro_batches=8)
    if frame.weight.sum() < 0:
        assert status and "positive sum" in capfd.readouterr().err
    else:
        slope = np.average(2 * (frame.row - frame.mass) * frame.row, weights=frame.weight)
        assert mpidl.load("run").module.scale.item() == pytest.approx(1 - 0.001 * slope, rel=1e-5)


@pytest.mark.ci
def test_only_a_typed_role_keeps_a_column(capfd):
    save(draw_table(np.random.default_rng(0)), "a.csv")
    command("shard a.csv --label mass --feature row --out plain")
    command("shard a.csv --like plain --out like")
    command("shard a.csv --label mass --read 'weight=other a=other' --out kept")
    like, kept = load_manifest(Path("like")), load_manifest(Path("kept"))
    assert kept.fields.keys() - like.fields.keys() == {"weight"}
    notes = capfd.readouterr().err
    assert "--read weight=drop" in notes and "fill the gaps" in notes
