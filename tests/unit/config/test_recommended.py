"""Every run gets the recommended settings, and a resumed run keeps those of its checkpoint."""

import os
import subprocess
import sys
import tomllib
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.config import build_config, load_config
from mpidl.config.plan import RunPlan
from mpidl.config.recommended import apply_recommended
from mpidl.train.trainer import Trainer
from tests.paths import ROOT
from tests.support.commands import vectors
from tests.support.data.planned import make_runner

run = pytest.fixture(make_runner, name="run")
SIGN = {"sync": {"compression": "sign"}, "optim": {"name": "adamw", "lr": 0.01}}


def configure(note=lambda text: None, **settings):
    return build_config({"data": {"train": "data"}} | settings, "test", note=note)


@pytest.mark.parametrize(
    ("sync", "optimizer", "expected"),
    [
        ({"compression": "sign"}, "sgd", True),
        ({"compression": "topk"}, "adamw", True),
        ({"strategy": "gossip"}, "adam", True),
        ({"compression": "sign", "recipe": False}, "adamw", False),
        ({"compression": "topk"}, "sgd", None),
        ({"compression": "bf16"}, "adamw", None),
        ({"strategy": "zero"}, "adamw", None),
        ({}, "adamw", None),
    ],
)
def test_the_recipe_applies_silently_where_it_is_relevant(sync, optimizer, expected):
    notes = []
    config = apply_recommended(configure(notes.append, sync=sync, optim={"name": optimizer}))
    assert config.sync.recipe is expected
    assert not [*notes, *RunPlan(config, 100, 2).find_unused()]


def test_a_stored_file_and_a_job_script_with_defaults_still_load(tmp_path):
    plain, stored = tmp_path / "plain.toml", tmp_path / "stored.toml"
    plain.write_text('[data]\ntrain = "shards"\n')
    stored.write_text(f'defaults = "0.13"\n{plain.read_text()}')
    expected = load_config(plain, ["train.epochs=3"])
    assert load_config(stored, ["train.epochs=3"]) == expected
    assert load_config(plain, ['defaults="0.13"', "train.epochs=3"]) == expected


@pytest.mark.ci
@pytest.mark.parametrize(("value", "status"), [("0.5.0", 1), ("0.4.0+0.6.0", 1), ("0.7.0", 0)])
def test_a_variable_that_restored_behavior_is_refused(value, status):
    name = "MPIDL_COMPAT"
    command = [sys.executable, "-c", "import mpidl"]
    result = subprocess.run(command, env=os.environ | {name: value}, capture_output=True, text=True)
    assert result.returncode == status == (name in result.stderr) == ("UPGRADING" in result.stderr)


@pytest.mark.ci("False-None-False")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "later", "expected"),
    [(False, None, False), (None, None, True), (None, False, False), (False, True, True)],
)
def test_a_resumed_run_keeps_what_the_user_has_not_set(run, context, first, later, expected):
    np.savez("a", **vectors())
    run("shard a.npz --out data")

    def train(recipe, epochs, **start):
        length = {"epochs": epochs, "global_batch": 20, "output": "run"}
        sync = SIGN["sync"] | ({} if recipe is None else {"recipe": recipe})
        config = configure(**SIGN | {"model": {"name": "mlp"}, "train": length, "sync": sync})
        with closing(Trainer(config, context, observers=[])) as trainer:
            trainer.prepare(**start)
            trainer.run()
        return trainer.config.sync.recipe

    train(first, 1)
    assert train(later, 2, resume=True) is expected
    assert train(later, 1, overwrite=True) is (later is not False)


@pytest.mark.ci
def test_fit_resumes_with_the_choices_of_its_checkpoint(run):
    x, y = vectors().values()
    chosen = {"model": {"name": "mlp", "hidden": [5]}, "optim": {"name": "adam"}, "batch_size": 10}
    options = {"epochs": 2, "verbose": False}
    whole = mpidl.fit(x, y, output="whole", **chosen, **options)
    mpidl.fit(x, y, output="cut", train={"max_steps": 3}, **chosen, **options)
    resumed = mpidl.fit(x, y, output="cut", resume=True, **options)
    losses = [each.metrics["loss"][-1] for each in (whole, resumed)]
    assert losses[0] == losses[1]


@pytest.mark.ci
def test_neither_init_nor_an_example_writes_the_line(run):
    np.savez("a", **vectors())
    run("shard a.npz --out data")
    run("init data")
    for path in (Path("run.toml"), *ROOT.glob("examples/*/*.toml")):
        assert "defaults" not in tomllib.loads(path.read_text()), path
