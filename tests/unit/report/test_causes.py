"""Advice and notes follow the evidence, and the options that they name work."""

import re

import numpy as np
import pandas as pd
import pytest
from msgspec.structs import replace

from mpidl.assembly.baselines.scoring import LINEAR, Baseline
from mpidl.assembly.history.copies import take_fingerprints
from mpidl.data.schema.manifest import load_manifest
from mpidl.errors import ConfigError
from tests.support.training.outcome import (
    command,
    in_temporary_folder,  # noqa: F401
    shard_arrays,
    train,
)

pytestmark = pytest.mark.ci


@pytest.mark.parametrize(
    ("settings", "advice"),
    [
        ({"task": {"linear_path": True}}, "overfitting"),
        ({"optim": {"lr": 0.03}}, "overfitting"),
        ({}, "too few steps"),  # its held-out loss is higher too, but it has learned nothing
    ],
)
def test_a_run_and_its_report_look_at_the_training_error(settings, advice, capsys):
    x = np.random.default_rng(0).normal(size=(300, 2)).astype("f4")
    y = x.sum(axis=1) * np.where(np.arange(300) < 200, 1, -2 if settings else 2).astype("f4")
    shard_arrays({"x": x, "y": y}, 200)
    remedy = train(train={"epochs": 4}, **settings)[1].rpartition("what to do: ")[2]
    capsys.readouterr()
    command("report run")
    report = capsys.readouterr().out
    assert remedy.rpartition("(")[0] in report
    assert re.findall("overfitting|too few steps", report) == [advice]


@pytest.mark.parametrize("offset", [0, 300])
def test_errors_within_rounding_are_a_tie(offset):
    x = np.random.default_rng(0).normal(size=(6000, 2)).astype("f4")
    shard_arrays({"x": x, "y": x.sum(axis=1) + offset}, 5000)
    result, lines = train(task={"linear_path": True}, train={"global_batch": 2048})
    assert result.comparison.final.verdict == "ties" and lines.count("did not help") <= 1


@pytest.mark.parametrize("noise", [0, 1])
def test_copies_have_equal_numeric_labels(noise, tmp_path):
    rng = np.random.default_rng(0)
    x = np.tile(rng.normal(size=(100, 3)), (2, 1))
    shard_arrays({"x": x, "y": x[:, 0] + noise * rng.normal(size=200)}, 100)
    trained, held_out = (take_fingerprints(tmp_path / "data" / n) for n in ("train", "validation"))
    assert trained.estimate_copies(held_out) == 1 - noise


def test_errors_within_the_rounding_tie():
    x = np.random.default_rng(0).normal(size=(6000, 2)).astype("f4")
    shard_arrays({"x": x, "y": x.sum(axis=1)}, 5000)
    result, _ = train(task={"linear_path": True}, train={"global_batch": 2048})
    comparison = replace(result.comparison.final, model={"rmse": 3e-7})
    assert comparison.judge(Baseline(LINEAR, {"rmse": 1e-7})) == "ties"


def test_equal_inputs_with_other_labels_are_no_copies():
    rng = np.random.default_rng(0)
    x = np.tile(rng.normal(size=(100, 3)), (2, 1))
    shard_arrays({"x": x, "y": rng.normal(size=200)}, 100)
    assert not train()[0].comparison.leaks


def shard_column(values, options, capsys):
    """Shard a table whose column c has these values, and return the printed lines."""
    a, y = np.random.default_rng(0).normal(size=(2, 120))
    a[::4] = np.nan
    table = pd.DataFrame({"a": a, "c": np.repeat(values, 120 // len(values)), "y": y})
    table.to_csv("table.csv", index=False)
    capsys.readouterr()
    command(f"shard table.csv --missing mean --out data --overwrite {options}")
    return "".join(capsys.readouterr())


@pytest.mark.parametrize(
    ("values", "options"),
    [
        (range(30), "--group c --split 0.6,0.2,0.2"),
        ([*"ABCDEF"], "--group c --split 0.7,0.3"),
        (["train", "test"], "--split c"),
    ],
)
def test_a_split_column_gets_one_note(values, options, capsys):
    text = shard_column(values, f"--label y {options}", capsys)
    is_input = len(load_manifest("data/train").fields["features"].columns) > 1
    assert is_input == (values == range(30))
    assert text.count("--read c=drop" if is_input else "decides the split") == 1
    text = shard_column(values, f"--label y {options} --read c=drop", capsys)
    assert text.count("note:") == text.count("lacks 30 value") == text.count("(label)") == 1
    assert load_manifest("data/train").fields["features"].columns == ("a",)


def test_an_array_that_decides_the_split_gets_an_option_that_works(capsys):
    x, y = np.random.default_rng(0).normal(size=(2, 60))
    np.savez("rows.npz", x=x, y=y, well=np.arange(60.0) // 3)
    line = "shard rows.npz --label y --group well --split 0.5,0.5 --out data --overwrite"
    command(f"{line} --feature x --feature well")
    assert "omit it from --feature" in capsys.readouterr().err
    command(line)
    command(f"{line} {re.search('--read well=[a-z]+', capsys.readouterr().err)[0]}")
    assert load_manifest("data/train").fields["well"].role == "other"


def test_classes_from_1_get_the_option_that_avoids_class_0(capsys, tmp_path):
    pytest.importorskip("torch")
    options = "--label c --split 0.6,0.2,0.2"
    assert shard_column([1, 2, 3], options, capsys).count("--read c=class") == 1
    (tmp_path / "net.py").write_text("import torch\ndef net(): return torch.nn.Linear(2, 3)\n")
    with pytest.raises(ConfigError, match="--read c=class"):
        train(model={"name": "net.py:net"})
    shard_column([1, 2, 3], f"{options} --read c=class", capsys)
    assert load_manifest("data/train").fields["label"].class_names == ("1", "2", "3")


@pytest.mark.parametrize("log", [["y"], False])
def test_a_poor_model_with_logarithmic_targets_names_that_scale(log):
    x = np.random.default_rng(0).normal(size=(300, 2)).astype("f4")
    shard_arrays({"x": x, "y": np.exp(x.sum(axis=1))}, 200)
    remedy = train(data={"log": log}, optim={"lr": 1e-6})[1].rpartition("what to do: ")[2]
    assert "too few steps" in remedy and ("(data.log)" in remedy) == bool(log)
