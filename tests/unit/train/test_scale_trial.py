"""The trial keeps a target's logarithm only if that does no harm."""

import tomllib
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import mpidl
from mpidl.train import recipe_trial
from mpidl.train.scale_trial import find_log_fault
from tests.support.training.outcome import command, in_temporary_folder  # noqa: F401


def draw_table(count=1500):
    rng = np.random.default_rng(0)
    a, b = rng.uniform(0, 1, (2, count))
    front = 1 / (1 + np.exp(-60 * (a - 0.4 - 0.1 * b)))  # a radical, with a tail in the cold gas
    radical = 1e-3 * front * 10 ** (-1.6 * b)
    radical *= 10 ** ((front < 1e-3) * np.sin(300 * a * b))
    noisy = 10 ** (5 * a) * np.exp(rng.normal(size=count))
    columns = {"radical": radical, "rate": 10 ** (-9 * a * (1 + b) / 2)}
    return pd.DataFrame({"a": a, "b": b, "noisy": noisy} | columns)


def test_the_faults(rng):
    filled = 10 ** rng.uniform(-8, 0, 1000)
    tailed = np.r_[rng.uniform(0.2, 1, 600), filled[:400]]

    def judge(true, relative_error, linear_error=0.002, log_error=0.1):
        by_log = true * np.exp(relative_error * rng.normal(size=1000) - relative_error**2)
        return find_log_fault(true, by_log, true + linear_error * true.std(), log_error)

    assert judge(filled, 0.05) == judge(tailed, 0.004) == judge(tailed, 0.05, 0.1) == ""
    assert "large values" in judge(tailed, 0.05)
    assert "total" in judge(filled, 1.0)
    assert "cannot be learned" in judge(filled, 0.05, log_error=1.0)


def test_the_threshold_is_above_the_round_off(rng):
    x = rng.uniform(0, 1, (500, 1))
    y = np.where(x[:, 0] > 0.2, 10 ** (-10 * (1 - x[:, 0])), 1e-15 * rng.normal(size=500))
    mpidl.fit(x, y, model="mlp", train={"steps": 1}, output="run", verbose=False)
    scale = mpidl.load("run").predictor.spec.target.fields[0].log
    assert 1e-13 <= scale.thresholds[0] <= 1e-11 and scale.signs == (1,)


@pytest.mark.ci
def test_init_and_fit_choose_the_scale_of_each_target(monkeypatch):
    calls = []
    train = recipe_trial._train_briefly
    monkeypatch.setattr(recipe_trial, "_train_briefly", lambda *a: calls.append(1) or train(*a))
    table = draw_table()
    table.to_csv("a.csv", index=False)
    command("shard a.csv --feature a --feature b --label radical --label rate --out data")
    command("init data")
    settings = tomllib.loads(Path("run.toml").read_text())
    assert settings["data"]["log"] == ["rate"] and len(calls) == 5
    assert settings["model"]["activation"] == "silu"
    options = {"train": {"max_steps": 1}, "output": "run", "verbose": False}
    mpidl.fit(table[["a", "b", "noisy"]], "noisy", **options)
    assert not mpidl.load("run").predictor.spec.target.fields[0].log


@pytest.mark.ci
def test_a_look_up_table_gets_logarithmic_axes_and_the_recipe_for_exact_data():
    axes = np.linspace(1, 50, 50), np.geomspace(5, 5000, 100)
    size, wave = (axis.ravel() for axis in np.meshgrid(*axes, indexing="ij"))
    bands = sum(np.exp(-((np.log(wave / center) / 0.2) ** 2)) for center in (10, 40, 900))
    table = pd.DataFrame({"size": size, "wave": wave, "y": bands + np.tanh(size * wave / 300)})
    table.to_csv("a.csv", index=False)
    command("shard a.csv --label y --out data")
    command("init data")
    settings = tomllib.loads(Path("run.toml").read_text())
    assert "wave" in settings["data"]["log"] and settings["model"]["activation"] == "silu"


def test_the_round_off_of_an_absent_species_is_not_learned(rng, capsys):
    x = rng.uniform(0, 1, 300)
    argon = np.where(x > 0.97, 1e-21, rng.normal(size=300) * 10 ** rng.uniform(-44, -30, 300))
    table = pd.DataFrame({"x": x, "Y_O2": x / 5, "Y_AR": argon})
    table.to_csv("a.csv", index=False)
    command("shard a.csv --label Y_O2 --label Y_AR --out data")
    command("init data --model mlp")
    assert "log" not in tomllib.loads(Path("run.toml").read_text())["data"]
    assert "warning" not in capsys.readouterr().err
    command("train run.toml --set train.steps=1 --set train.output=run")
    run = mpidl.load("run")
    assert not run.predict(table[["x"]])[:, 1].any()
    assert run.evaluate(table, ["Y_O2", "Y_AR"])["rmse[Y_AR]"] == 0
