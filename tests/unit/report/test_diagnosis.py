"""The line that says what limits a run, and each target's error relative to its spread."""

import math
import re
import shlex
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.api.next_call import write_fit_call
from mpidl.cli.main import main
from mpidl.report.advice import advise
from mpidl.report.causes import LearningCurves
from mpidl.report.diagnosis import diagnose_curves, name_next_run, write_train_command
from mpidl.report.facts import read_facts, read_run
from mpidl.task import format_metric
from mpidl.task.metrics import format_loss
from tests.support.training.outcome import command, in_temporary_folder  # noqa: F401

SETTINGS = {"optim.name": "adamw", "optim.lr": 0.02, "optim.weight_decay": 0.0, "train.epochs": 50}


def falling(t):
    return 0.002 + math.exp(-12 * t) + 0.02 * (1 - t)


def flat(t):
    return 0.3 + 0.7 * math.exp(-40 * t)


def memorizing(t):
    return 0.05 + math.exp(-8 * t)


def rising(t):
    return 0.4 + 3 * min(t - 0.2, 0) ** 2 + 0.5 * max(t - 0.2, 0)


def jumping(t):
    return falling(t) if t < 0.5 else 5 * math.exp(-30 * (t - 0.5)) + 0.1


def judge(training, validation=None, *, steps=2000, rate=lambda t: 0.02, settings=(), **options):
    """Diagnose curves that are functions of the run's progress, with 5 % noise in each batch."""
    rng, records = np.random.default_rng(0), []
    for index in range(101):
        t, step = index / 100, max(1, index * steps // 100)
        loss = training(t) * rng.normal(1, 0.05)
        records.append({"kind": "step", "step": step, "loss": loss, "lr": rate(t)})
        if validation is not None and index and index % options.get("every", 2) == 0:
            loss = validation(t)
            records.append({"kind": "evaluation", "step": step, "loss": loss, "r2": 1 - loss})
    settings = SETTINGS | dict(settings)
    curves = LearningCurves(records, "mse", "task.linear_path" in settings)
    result = diagnose_curves(curves, settings, has_schedule=options.get("has_schedule", True))
    return result and (result.what.split(":")[0].split()[-1], dict(result.settings))


def test_a_run_that_still_improves_is_made_longer():
    assert judge(falling, falling) == ("underfits", {"train.epochs": 200})
    assert judge(falling, falling, every=33) == ("underfits", {"train.epochs": 200})
    stepped = {"train.steps": 2000, "optim.schedule": "step", "optim.milestones": [3, 5]}
    longer = {"train.steps": 8000, "optim.milestones": [12, 20]}
    assert judge(falling, falling, settings=stepped) == ("underfits", longer)


def test_a_high_learning_rate_is_lowered():
    def spiking(t):
        return 4 if t == 0.01 else 1.2 - t

    high = {"rate": lambda t: 0.3, "settings": {"optim.lr": 0.3}}
    lower = {"optim.lr": 0.01}
    assert judge(falling, falling, **high) == ("underfits", {"train.epochs": 200} | lower)
    assert judge(lambda t: 1, lambda t: 1, **high) == ("diverged", lower)
    assert judge(spiking, **high) == ("diverged", lower)
    assert judge(spiking) is judge(lambda t: 1, lambda t: 1) is None


def test_a_low_learning_rate_is_raised_except_in_fine_tuning():
    def slow(t):
        return 1 - 0.1 * t

    low = {"rate": lambda t: 1e-5, "settings": {"optim.lr": 1e-5}}
    assert judge(slow, slow, **low) == ("underfits", {"optim.lr": 1e-4})
    assert judge(slow, slow) is None
    low["settings"]["model.weights"] = "pretrained.h5"
    assert judge(slow, slow, **low) is None


@pytest.mark.parametrize(
    ("optimizer", "expected"),
    [
        ({}, {"optim.weight_decay": 0.062}),  # 1 / (2 * 400 * 0.02)
        ({"optim.weight_decay": 0.1}, {"optim.weight_decay": 0.3}),
        ({"optim.name": "adam"}, {"optim.name": "adamw", "optim.weight_decay": 0.062}),
        ({"optim.name": "sgd", "optim.momentum": 0.9}, {"optim.weight_decay": 0.0062}),
        ({"optim.name": "lars"}, {}),
    ],
)
def test_overfitting_gets_a_weight_decay(optimizer, expected):
    assert judge(memorizing, rising, settings=optimizer) == ("overfits", expected)


def test_a_divergence_gets_a_lower_learning_rate():
    def exploding(t):
        return 500 if 0.015 < t < 0.035 else flat(t) + 0.6

    def dying(t):
        return 0.3 if t == 0.02 else 1.0

    lower = ("diverged", {"optim.lr": 0.004})
    assert judge(jumping, jumping) == judge(jumping) == lower
    assert judge(lambda t: 500 if t == 0.02 else 1.0, lambda t: 1.0) == lower
    assert (
        judge(exploding, exploding)
        == judge(dying, dying)
        == judge(lambda t: flat(t) + t * t)
        == lower
    )
    assert judge(jumping, settings={"optim.lr": 1.0}) == ("diverged", {"optim.lr": 0.01})
    assert judge(jumping, has_schedule=False) == ("diverged", {})


def test_other_curves_get_no_line():
    def precise(t):
        return 1e-5 + math.exp(-12 * t)

    def recovering(t):
        return 1.0 if 0.3 < t < 0.36 else precise(t)

    assert judge(flat, flat) is None
    assert judge(lambda t: 500 if 0.015 < t < 0.035 else flat(t) + 0.6, flat) is None
    assert judge(precise, precise) is judge(recovering, precise) is None
    assert judge(falling) is judge(falling, falling, steps=20_000) is None
    assert judge(falling, falling, settings={"train.max_steps": 2000}) is None
    assert judge(lambda t: falling(t) / 10, falling) is None  # it lacks data, not steps
    assert judge(lambda t: 100 if t == 0.2 else flat(t), flat) is None  # an outlier
    assert judge(memorizing, lambda t: flat(t) + 0.2 * (t > 0.95)) is None
    assert judge(jumping, rate=lambda t: 1 - t % 0.5) is None  # a warm restart
    linear = {"task.linear_path": True}
    assert judge(memorizing, lambda t: 0.4 + t, settings=linear) is None  # it is the best model
    assert judge(lambda t: jumping(t) - 0.5) is None
    assert judge(jumping, jumping, settings={"privacy.clip": 1.0}) is None


def test_the_command_keeps_the_earlier_run_and_its_options():
    Path("my run-2").mkdir()
    assert name_next_run(Path("runs/a-7")) == "runs/a-8"
    overrides = ["optim.lr=1", "model.hidden=[4, 4]", "train.output=my run"]
    text = write_train_command(Path("a.toml"), overrides, Path("my run"), 3, {"optim.lr": 0.2})
    assert shlex.split(text) == [
        *("mpirun", "-n", "3", "mpidl", "train", "a.toml", "--set", "model.hidden=[4, 4]"),
        *("--set", "optim.lr=0.2", "--set", "train.output=my run-3"),
    ]


def test_the_call_has_no_samples():
    given = {"x": np.ones(3), "y": ["a", "b"], "validation": ([1], [2]), "test": None}
    given |= {"model": LearningCurves, "optim": "sgd", "output": "a", "overwrite": True}
    tree = {"train": {"output": "a"}, "model": {}}
    assert write_fit_call(given, tree, None, {"optim.lr": 0.1, "train.epochs": 8}) == (
        "mpidl.fit(x, y, validation=validation, test=None, model=LearningCurves, "
        "optim={'name': 'sgd', 'lr': 0.1}, output='a-2', epochs=8)"
    )
    given = {"x": Path("t.csv"), "y": ["a", "b"], "train": {"epochs": 2}}
    assert write_fit_call(given, tree, Path("old"), {"train.epochs": 8}) == (
        "mpidl.load('old').fit('t.csv', ['a', 'b'], train={'epochs': 8})"
    )


def make_samples(count=600):
    x = np.random.default_rng(0).uniform(-1, 1, (count, 2))
    return x, np.stack([np.sin(3 * x[:, 0]) * x[:, 1], 1000 * x[:, 0] ** 2], axis=1)


def find_next(capfd):
    (line,) = re.findall(r"note: the run .*; try: (.*)", capfd.readouterr().err)
    return line


@pytest.mark.ci
def test_following_the_command_helps(capfd):
    x, y = make_samples()
    np.savez("d.npz", x=x, y=y)
    command("shard d.npz --split 0.8,0.2 --out data")
    Path("run.toml").write_text(
        '[data]\ntrain = "data/train"\nvalidation = "data/test"\n'
        '[model]\nname = "mlp"\nhidden = [32, 32]\n[optim]\nname = "adam"\nlr = 0.003\n'
        '[train]\nglobal_batch = 32\noutput = "runs/a"\n'
    )
    command("train run.toml --set train.epochs=20 --overwrite")
    line = find_next(capfd)
    assert line == "mpidl train run.toml --set train.epochs=80 --set train.output=runs/a-2"
    (tip,) = [tip for tip in advise(read_facts(Path("runs/a"))) if "the run" in tip.what]
    assert tip.remedy.endswith(line.removeprefix("mpidl train run.toml"))
    assert main(shlex.split(line)[1:]) == 0
    before, after = (read_run(Path(run)).best["loss"] for run in ("runs/a", "runs/a-2"))
    assert after < before / 2


@pytest.mark.ci
def test_following_the_call_helps(capfd):
    x, y = make_samples()
    options = {"model": "mlp", "batch_size": 32, "optim": {"lr": 0.003}}
    first = mpidl.fit(x, y, epochs=20, output="a", **options)
    second = eval(find_next(capfd), {"mpidl": mpidl, "x": x, "y": y})
    assert second.path != first.path
    assert second.evaluate(x, y)["rmse"] < mpidl.load("a").evaluate(x, y)["rmse"] / 1.5


@pytest.mark.parametrize("columns", [1, pytest.param(2, marks=pytest.mark.ci), 40])
def test_errors_are_relative_to_each_targets_spread(columns, capfd):
    pandas = pytest.importorskip("pandas")
    x, y = make_samples(400)
    targets = {f"t{n}": y[:, n % 2] + n * x[:, 1] for n in range(columns)}
    pandas.DataFrame({"a": x[:, 0], "b": x[:, 1], **targets}).to_csv("t.csv", index=False)
    labels = " ".join(f"--label {name}" for name in targets)
    command(f"shard t.csv {labels} --split 0.5,0.5 --out data")
    run = mpidl.fit("data", model={"name": "mlp", "hidden": [4]}, epochs=2, output="run")
    with mpidl.data.Reader("data/test") as reader:
        arrays = reader.read([(0, len(reader))])
    true = arrays["label"].reshape(200, -1)
    predicted = np.reshape(run.predict(arrays["features"]), true.shape)
    expected = np.sqrt(np.mean((predicted - true) ** 2, axis=0)) / true.std(axis=0)
    errors = run.baselines["result"]["relative_errors"]
    assert list(errors) == list(targets)
    assert list(errors.values()) == pytest.approx(expected, rel=0.03 if columns > 32 else 1e-4)
    (line,) = re.findall("rmse / standard deviation: (.*)", capfd.readouterr().err)
    assert f"{100 * max(errors.values()):.3g} %" in line
    report = re.search("standard deviation: ([^<]*)", Path("run/report.html").read_text())
    assert report[1].count("%") == columns


def test_small_losses_and_scores_near_1_keep_their_digits():
    assert [*map(format_loss, (0.231, 0.004321, 2.5e-8, 0))] == [
        *("0.2310", "0.00432", "2.5e-08", "0.0000")
    ]
    scores = [format_metric("r2", value) for value in (0.9952, 0.99987, 1 - 3.4e-9, 1.0)]
    assert scores == ["0.9952", "0.99987", "0.9999999966", "1"]
    assert format_metric("log_r2[t]", 0.999991) == "0.9999910"
    assert format_metric("rmse", 0.999991) == "1"


def test_a_divergence_needs_the_support_of_the_validation_curve():
    def erratic(t):  # only some batches contain a discontinuity
        return 0.01 if 0.2 < t < 0.3 else 0.5

    assert judge(erratic)[0] == "diverged"
    assert judge(erratic, lambda t: 0.5) is None
    assert judge(jumping, jumping)[0] == "diverged"


def test_a_rise_among_tiny_losses_is_no_divergence():
    def precise(t):
        return 1 if not t else 8e-13 if t < 0.5 else 7e-8

    assert judge(precise, precise) is None
