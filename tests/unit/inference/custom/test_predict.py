"""Predictions and evaluations equal the trained module in plain PyTorch, and the run's figures."""

import shutil
from pathlib import Path

import h5py
import numpy as np
import pytest

import mpidl
from mpidl.config import data as data_section
from mpidl.data.storage import hdf5
from mpidl.storage import is_sealed
from tests.support.raising import REMEDY
from tests.support.security.keys import keys as keys

pytestmark = pytest.mark.slow

LISTED = "train run.toml --set model.name=job.py:Listed"


def read(path):
    with hdf5.open_file(Path(path)) as file:
        return {name: file[name][...] for name in file}


def split(columns, name):
    offsets = columns[f"{name}_offsets"]
    np.testing.assert_array_equal(np.diff(offsets), columns[f"{name}_lengths"])
    return np.split(columns[name], offsets[1:-1])


def samples(size=22, split="test"):
    from mpidl.data.custom.dataset import CustomDataset
    from tests.unit.inference.custom.jobs import Clouds

    return CustomDataset(Clouds(size), "", f"data.{split}").read(range(size))


def assert_plain_outputs(energy, forces, split="test"):
    from tests.unit.inference.custom.jobs import collate

    module = mpidl.load("run").module
    for sample, total, rows in zip(samples(split=split), energy, forces, strict=True):
        outputs = module(sample["points"], collate([sample])["points_batch"])
        np.testing.assert_allclose(total, outputs["energy"].item(), atol=1e-6)
        np.testing.assert_allclose(rows, outputs["forces"], atol=1e-6)


@pytest.mark.ci
def test_forward_with_concatenated_outputs_and_evaluation_with_an_average(command):
    command("train run.toml --set optim.ema=0.5 --set task.best=forces --set task.maximize=[]")
    run = mpidl.load("run")
    best = int(np.argmin(run.metrics["forces"]))
    figures = {name: run.metrics[name][best] for name in ("loss", "forces", "samples")}
    assert figures.items() <= command("evaluate run").items()
    scored = command("predict run data.py:Clouds --arg size=9 --metrics --out scored.npz")
    assert figures.items() <= scored.items()
    assert len(split(np.load("scored.npz"), "forces")) == 9
    command("predict run data.py:Clouds --out all.h5")
    columns = read("all.h5")
    assert_plain_outputs(columns["energy"], split(columns, "forces"))
    assert_plain_outputs(**run.predict(samples()))
    assert run.evaluate(samples(9, "validation")) == figures
    assert "--output" in command("predict run data.py:Clouds --out all.csv", fails=True)
    command("predict run data.py:Clouds --output energy --out all.csv")


def test_ragged_stored_dataset(command):
    command("shard data.py:Clouds --out shards")
    Path("run.toml").write_text(
        'data = { train = "shards", validation = "shards", ragged = "concatenate" }\n'
        'model.name = "job.py:Energy"\ntrain = { epochs = 1, global_batch = 8, output = "run" }'
    )
    command("train run.toml")
    assert command("evaluate run")["loss"] == mpidl.load("run").metrics["loss"][0]
    command("predict run shards --out all.h5")
    columns = read("all.h5")
    assert_plain_outputs(columns["energy"], split(columns, "forces"), "train")
    assert not command("check run.toml")["failed"]


@pytest.mark.ci("")
@pytest.mark.parametrize("seal", ["", "--seal-for alice"])
def test_interrupted_prediction_of_lists_continues(command, request, seal):
    command(LISTED)
    command("predict run data.py:Clouds --out whole.h5")
    if seal:
        request.getfixturevalue("keys")
    Path("stop-at-8").touch()
    command(f"predict run data.py:Clouds --out parts.h5 {seal}", fails=True)
    whole, parts = read("whole.h5"), list(Path("parts.h5.partial.parts").glob("0"))
    assert parts and (whole["forces"][0].tobytes() in parts[0].read_bytes()) != bool(seal)
    command(f"predict run data.py:Clouds --out parts.h5 {seal}")
    np.testing.assert_equal(read("parts.h5"), whole)
    assert is_sealed(Path("parts.h5")) == bool(seal) and not list(Path().glob("parts.h5.*"))
    assert whole["forces_lengths"].tolist() == [index % 4 for index in range(22)]
    assert split(whole, "name")[13].tobytes().decode() == "é13"
    assert len(set(whole["noise"])) == 22


def test_padded_output_has_the_length_of_each_sample(command):
    command(f"{LISTED} --set model.fault=padded")
    outputs = mpidl.load("run").predict("data.py:Clouds")
    for index, (padded, forces) in enumerate(
        zip(outputs["padded"], outputs["forces"], strict=True)
    ):
        assert padded.shape == (1 + index % 4, 3)
        np.testing.assert_array_equal(padded[1:], forces)


def test_output_may_vary_in_several_axes(command):
    command(f"{LISTED} --set model.fault=square --set train.epochs=1")
    outputs = mpidl.load("run").predict("data.py:Clouds")
    for pairs, forces in zip(outputs["pairs"], outputs["forces"], strict=True):
        assert pairs.ndim == 2
        np.testing.assert_allclose(pairs[1:, 1:], forces @ forces.T, rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize(("fault", "name"), [("scalar", "loss"), ("reserved", "sample")])
def test_output_that_cannot_be_stored_is_named(command, fault, name):
    command(f"{LISTED} --set model.fault={fault} --set train.epochs=1")
    assert repr(name) in command("predict run data.py:Clouds --out all.h5", fails=True)
    assert not Path("all.h5").exists()


@pytest.mark.ci
def test_built_in_model_takes_a_custom_dataset(command):
    Path("run.toml").write_text(
        'data = { train = "data.py:Pairs", validation = "data.py:Pairs", trust_held_out = true }\n'
        'model.name = "mlp"\n'
        'train = { epochs = 3, global_batch = 4, output = "run" }'
    )
    command("train run.toml")
    run = mpidl.load("run")
    assert command("evaluate run")["loss"] in run.metrics["loss"]
    assert command("predict run data.py:Pairs --metrics --out all.h5")["accuracy"] == 1
    with h5py.File("all.h5") as file:
        assert file["label"][...].tolist() == run.predict("data.py:Pairs").tolist() == [0, 1] * 10
    assert "--data" in command("quantize run --out small.h5", fails=True)


def test_stored_dataset_code_needs_consent(command, monkeypatch):
    with Path("data.py").open("a") as file:
        file.write("open('has-run', 'w').close()\n")
    command("train run.toml")
    shutil.rmtree("consent")
    Path("has-run").unlink()
    data_section._versions.clear()
    monkeypatch.setenv("MPIDL_CODE", "job.py")
    assert "MPIDL_CODE" in command("evaluate run", fails=True)
    assert "MPIDL_CODE" in command("predict run 4 --out all.h5", fails=True)  # data.collate
    for line in ("report run", "runs run", "top run --once", "export run weights.safetensors"):
        command(line)
    assert not Path("has-run").exists()


def test_quantized_module_is_evaluated_by_its_steps(command):
    command("train run.toml")
    result = command("quantize run --out small.h5 --storage bfloat16")
    assert result["before"]["loss"] == command("evaluate run")["loss"] != result["after"]["loss"]
    assert result["after"]["loss"] == command("evaluate small.h5")["loss"]


def test_commands_that_need_fixed_inputs_give_a_remedy(command):
    command("train run.toml")
    np.savez("raw.npz", x=np.zeros(3))
    for line in (
        "export run model.onnx",
        "generate run --prompt a",
        "plan run.toml --split --ranks 2",
        "summary run.toml --input 3",
        "predict run raw.npz --out all.h5",
        "predict run data.py:Clouds --out all.csv --join",
        "predict run data.py:Clouds --out all.h5 --parallel tensor=1",
        "evaluate run --plot confusion.png",
        "init data.py:Clouds --out new.toml",
    ):
        assert REMEDY in command(line, fails=True), line
