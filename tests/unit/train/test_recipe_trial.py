"""`init` and `fit` give exact data their own recipe if a short trial favors it, and only then."""

import tomllib
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.config.suggest.exact import RecipeTrial
from mpidl.train import recipe_trial
from tests.support.training.outcome import command, in_temporary_folder  # noqa: F401

pytestmark = pytest.mark.ci


def draw(count=600, noise=0.0, seed=0):
    random = np.random.default_rng(seed)
    x = random.uniform(-1, 1, (count, 3))
    y = np.sin(2 * x[:, 0]) * x[:, 1] + x[:, 2] ** 2
    return x, y + noise * y.std() * random.normal(size=count)


def initialize(x, y, options="", shard=""):
    np.savez("samples.npz", x=x, y=y)
    command(f"shard samples.npz --feature x --label y --out data --overwrite {shard}")
    command(f"init data --overwrite {options}")
    return tomllib.loads(Path("run.toml").read_text())


def fit(x, y, steps=1, **arguments):
    arguments = {"output": "run", "verbose": False} | arguments
    return mpidl.fit(x, y, train={"max_steps": steps}, **arguments)


def is_exact(settings):
    return settings["model"].get("activation") == "silu"


@pytest.fixture
def no_trial(monkeypatch):
    monkeypatch.setattr(recipe_trial, "_train_briefly", lambda *_: pytest.fail("a trial has run"))


def test_exact_data_get_a_precise_model_without_a_validation_set():
    settings = initialize(*draw())
    assert is_exact(settings) and not settings["data"].keys() & {"ramps", "robust", "validation"}
    assert "in a short trial" in Path("run.toml").read_text()
    command("train run.toml --set train.steps=2000")
    x, y = draw(seed=1)
    errors = mpidl.load_model("runs/data").predict(x).ravel() - y
    assert np.sqrt(np.mean(errors**2)) < 0.01 * y.std()


@pytest.mark.parametrize("count", [60, 600])
def test_noisy_data_keep_the_usual_recipe(count):
    assert initialize(*draw(count, noise=0.5)) == initialize(*draw(count, noise=0.5), "--model mlp")


def held_out(error, linear_error=1.0):
    errors, ones = np.resize(error, (100, 1)), np.ones((100, 1))
    return recipe_trial._HeldOut(np.array(["y"]), errors, ones, ones, ones, linear_error * ones)


@pytest.mark.core
@pytest.mark.parametrize(("linear_error", "is_chosen"), [(0.01, False), (0.1, True)])
def test_a_tie_needs_an_error_far_below_the_linear_one(linear_error, is_chosen):
    exact = {True: held_out(0.0066, linear_error), False: held_out(0.02)}
    assert bool(recipe_trial._compare_recipes(exact, held_out(0.0068))) == is_chosen


@pytest.mark.core
@pytest.mark.parametrize(
    ("with_path", "without_path", "usual", "expected"),
    [
        (0.1, 0.2, 0.3, RecipeTrial(0.1, 0.3, True)),
        (0.2, 0.1, 0.3, RecipeTrial(0.1, 0.3, False)),
        (0.07, 0.2, 0.1, RecipeTrial(0.07, 0.1, True)),
        (0.09, 0.2, 0.1, None),
        (0.14, 0.2, 0.2, None),
        (0.008, 0.2, 0.007, RecipeTrial(0.008, 0.007, True)),
        (0.1, 0.2, [5] + [0.09] * 99, None),  # one outlier
        (0.6, 0.7, 0.9, None),
        (np.nan, np.nan, 0.3, None),
    ],
)
def test_the_decision(monkeypatch, with_path, without_path, usual, expected):
    results = map(held_out, (without_path, with_path, usual))
    monkeypatch.setattr(recipe_trial, "_train_briefly", lambda *_: next(results))
    settings = initialize(*draw(60))
    assert is_exact(settings) == (expected is not None)
    if expected:
        assert ("linear_path" in settings["task"]) == expected.has_linear_path
        assert settings["optim"]["weight_decay"] == (0.05 if expected.is_clear_win else 0.1)
        assert f"only {expected.exact} of" in Path("run.toml").read_text()


def test_the_ranks_do_not_change_the_trial():
    def read_model(ranks):
        initialize(*draw(), f"--ranks {ranks}")
        return Path("run.toml").read_text().partition("[task]")[2].partition("[optim]")[0]

    assert read_model(1) == read_model(128)


def test_the_trial_holds_out_whole_groups():
    """The replicates of a subject reveal its offset, which says nothing about other subjects."""
    random = np.random.default_rng(0)
    subject = random.permutation(np.repeat(np.arange(60), 10))
    table = np.column_stack([random.normal(size=(60, 7))[subject], subject])
    header = "a,b,c,d,e,f,y,subject"
    np.savetxt("table.csv", table, ["%f"] * 7 + ["%d"], ",", header=header, comments="")
    for options, expected in ("--read subject=drop", True), ("--group subject", False):
        command(f"shard table.csv --label y --split 0.9,0.1 {options} --out data --overwrite")
        command("init data --overwrite")
        assert is_exact(tomllib.loads(Path("run.toml").read_text())) == expected


def test_gaps_and_constant_targets_do_not_hide_exact_data():
    x, y = draw()
    targets = np.column_stack([y, np.where(x[:, 0] > 0.5, np.nan, -y), np.ones_like(y)])
    assert is_exact(initialize(x, targets, shard="--missing mean"))
    assert not is_exact(initialize(x, 0.5 * (np.arange(len(y)) == 0)))


@pytest.mark.parametrize("shape", [(), (3, 3)])
def test_scalars_and_small_tensors_get_the_trial(shape):
    x = np.random.default_rng(0).random((600, *shape))
    y = x @ x if shape else np.sin(3 * x)
    assert is_exact(initialize(x, y)) and is_exact(fit(x, y).settings)


def test_an_outlier_does_not_make_noise_look_small():
    for row in (0, 300):
        x, y = draw(noise=0.5)
        y[row] = 1e5
        assert not is_exact(initialize(x, y))


def test_the_network_suits_the_problem():
    x = np.random.default_rng(0).uniform(-1, 1, (10_000, 32))
    assert initialize(x[:600, :4], x[:600, 0] + x[:600, 1])["model"]["hidden"] == [32, 32]
    assert initialize(x[:600, :2], np.sin(6 * x[:600, 0]))["model"]["hidden"] == [32, 32]
    wide = initialize(x, x[:, 0] * x[:, 1])
    assert wide["model"]["hidden"] == [128, 128]
    assert (wide["train"]["epochs"], wide["train"]["global_batch"]) == (500, 500)
    waves = np.sin(x[:200, :1] * np.linspace(0, 3, 2047))
    assert initialize(x[:200, :1], waves)["train"]["global_batch"] == 50  # four of at most 64


def test_the_length_grows_with_many_samples():
    assert initialize(*draw(512_000))["train"]["epochs"] == 20


def test_init_has_no_trial_for_a_given_model_a_tiny_table_or_classes(no_trial):
    x, y = draw()
    assert not is_exact(initialize(x, y, "--model mlp"))
    assert not is_exact(initialize(x[:40], y[:40]))
    assert not is_exact(initialize(x, (y > 0).astype(int)))


@pytest.mark.parametrize(
    "arguments",
    [
        {"model": {"name": "mlp", "hidden": [8]}},
        {"optim": {"lr": 0.001}},
        {"privacy": {"noise": 1.0, "clip": 1.0}},
    ],
    ids=["network", "optimizer", "privacy"],
)
def test_fit_has_no_trial(no_trial, arguments):
    assert not is_exact(fit(*draw(), **arguments).settings)


@pytest.mark.parametrize("noise", [0, 0.5])
def test_a_resumed_fit_keeps_its_recipe_without_a_trial(request, noise):
    x, y = draw(noise=noise)
    whole = fit(x, y, 6, output="whole")
    assert is_exact(whole.settings) == (not noise)
    fit(x, y, 3)
    request.getfixturevalue("no_trial")
    np.testing.assert_array_equal(fit(x, y, 6, resume=True).predict(x), whole.predict(x))


def test_fit_adapts_the_recipe_to_the_given_length_or_batch():
    settings = fit(*draw(), batch_size=20).settings
    assert is_exact(settings) and settings["train"]["global_batch"] == 20
    assert settings["train"]["epochs"] * 480 / 20 == pytest.approx(12_000, rel=0.01)
    settings = fit(*draw(), epochs=30, output="short").settings
    assert is_exact(settings) and settings["train"]["global_batch"] == 16
    assert settings["optim"]["warmup_steps"] == 45
