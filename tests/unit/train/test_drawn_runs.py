"""Runs with drawn settings resume exactly, and their scores are those of their predictions."""

import json
import random
from pathlib import Path

import numpy as np
import pytest

import mpidl
from tests.support.training.outcome import command, in_temporary_folder  # noqa: F401

SIZES = {"train": 61, "validation": 11, "test": 9}  # each with an incomplete last batch
DATASET = """
import numpy as np

def load(split):
    with np.load(f"{split}.npz") as file:
        return list(zip(file["x"], file["y"]))
"""
# A run takes one entry of each group, and six consecutive seeds use all entries.
CHOICES = [
    ["optim.name='adam'", "optim.name='sgd'", "optim.name='lamb'"],
    ["optim.ema=0.7", "optim.clip_norm=0.5"],
    [
        "optim.warmup_steps=7",
        "optim.schedule='plateau'; optim.plateau={patience=0, threshold=0.2, factor=0.5}",
        "optim.schedule='one_cycle'",
    ],
    ["augment.mixup={}", "augment.noise={}", "train.validate_every=5"],
    ["data.window_bytes=1000", "data.order='uniform'", "data.drop_last=true", "train.patience=2"],
]


def draw_settings(seed):
    turns = random.Random(seed // 6)
    lines = [turns.sample((group * 3)[:6], 6)[seed % 6] for group in CHOICES]
    for split in SIZES:
        if seed % 3 == 2:
            lines += [f"data.{split}='data.py:load'", f"data.{split}_args={{split='{split}'}}"]
        else:
            command(f"shard {split}.npz --shards 2 --out {split}")
            lines.append(f"data.{split}='{split}'")
    lines.append("model={name='mlp', hidden=[6]}; train.epochs=3; train.global_batch=8")
    lines.append("train.log_every=1; train.baselines=false; train.report_samples=false")
    return "\n".join(lines).replace("; ", "\n")


def read_records(run):
    records = map(json.loads, Path(run, "metrics.jsonl").read_text().splitlines())
    keys = "loss", "lr", "seen", "rmse", "mae", "accuracy"
    return {(r["kind"], r["step"]): {key: r[key] for key in keys if key in r} for r in records}


@pytest.mark.parametrize("seed", range(6))
def test_a_resumed_run_equals_the_whole_run_and_its_predictions(seed):
    rng = np.random.default_rng(seed)
    is_regression = seed % 2 == 0
    for split, size in SIZES.items():
        x = rng.normal(size=(size, 3)).astype("f4")
        y = x[:, :2] * np.float32([1, 9]) + 5 if is_regression else x.argmax(axis=1)
        np.savez(f"{split}.npz", x=x, y=y)
    Path("data.py").write_text(DATASET)
    Path("run.toml").write_text(draw_settings(seed))
    command("train run.toml --set train.output=whole")
    command(f"train run.toml --set train.output=parts --set train.max_steps={7 + 2 * seed}")
    command("train run.toml --set train.output=parts --resume")
    expected = read_records("whole")
    actual = read_records("parts")
    assert {key: actual[key] for key in expected} == expected

    (reported,) = (scores for (kind, _), scores in expected.items() if kind == "test")
    run = mpidl.load("parts")
    if is_regression:
        errors = run.predict(x) - y
        scores = {"rmse": np.sqrt(np.mean(errors**2)), "mae": np.abs(errors).mean()}
    else:
        chances = run.predict_proba(x)
        loss = -np.log(chances[np.arange(len(y)), y]).mean()
        scores = {"loss": loss, "accuracy": np.mean(chances.argmax(axis=1) == y)}
    assert {key: reported[key] for key in scores} == pytest.approx(scores, rel=1e-4)
