"""`defaults` sets ordinary settings where they are relevant, and a resumed run keeps its value."""

import tomllib
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.config import build_config
from mpidl.config.defaults import DEFAULTS, NEWEST, apply_defaults
from mpidl.config.plan import RunPlan
from mpidl.errors import ConfigError
from mpidl.train.trainer import Trainer
from tests.paths import ROOT
from tests.support.commands import vectors
from tests.support.data.planned import make_runner
from tests.support.raising import raises

run = pytest.fixture(make_runner, name="run")
SIGN = {"sync": {"compression": "sign"}, "optim": {"name": "adamw", "lr": 0.01}}


def configure(note=lambda text: None, **settings):
    return build_config({"data": {"train": "data"}} | settings, "test", note=note)


def test_the_entries_of_a_release_never_change():
    released = DEFAULTS.keys() - {NEWEST}
    assert {name: [each.describe() for each in DEFAULTS[name]] for name in released} == {
        "0.8": [
            "sync.recipe = true",
            "sync.by_node = true",
            "sync.average_every = 1",
            "data.named_axes = true",
            "data.share_scales = true",
        ],
        "0.9": ["checkpoint.every_minutes = 10.0", "data.exact_levels = true"],
        "0.10": ["data.aligned_axes = []", "train.inspect_metrics = false"],
    }
    assert mpidl.__version__.startswith(f"{NEWEST}.")
    assert not any(each.is_set(configure()) for name in DEFAULTS for each in DEFAULTS[name])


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
def test_an_entry_applies_silently_where_it_is_relevant(sync, optimizer, expected):
    notes = []
    settings = {"sync": sync, "optim": {"name": optimizer}}
    config = apply_defaults(configure(notes.append, defaults="0.8", **settings))
    assert config.sync.recipe is expected
    assert not [*notes, *RunPlan(config, 100, 2).find_unused()]
    plain = configure(**settings)
    assert apply_defaults(plain) == plain
    notes = list(RunPlan(plain, 100, 2).find_unused())
    assert len(notes) == (expected is True) and all(
        f'defaults = "{NEWEST}"' in note for note in notes
    )


@pytest.mark.parametrize("value", ["9.9", "0.1", "0.7", "0.8.0", "", 1, True, ["0.8"], {"a": 1}])
def test_an_unknown_value_is_rejected_before_the_settings_that_it_may_explain(value):
    with raises(ConfigError, setting="defaults", match='"0.8"'):
        configure(defaults=value, train={"of_a_later_release": 1})


@pytest.mark.parametrize("release", DEFAULTS)
def test_a_value_may_have_lost_its_quotes(release):
    assert configure(**tomllib.loads(f"defaults = {release}")).defaults == release


def test_the_line_within_a_section_gets_a_hint():
    with pytest.raises(ConfigError) as caught:
        configure(train={"defaults": "0.8"})
    assert "top" in caught.value.remedy


@pytest.mark.ci("first1-later1-True", "first2-later2-False")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "later", "expected"),
    [
        ({}, {"defaults": "0.8"}, None),
        ({"defaults": "0.8"}, {}, True),
        ({"defaults": "0.8"}, {"sync": {"compression": "sign", "recipe": False}}, False),
        ({}, {"defaults": "0.8", "sync": {"compression": "sign", "recipe": True}}, True),
    ],
)
def test_a_resumed_run_keeps_its_defaults(run, context, first, later, expected):
    np.savez("a", **vectors())
    run("shard a.npz --out data")

    def train(settings, epochs, **start):
        length = {"epochs": epochs, "global_batch": 20, "output": "run"}
        sections = {"model": {"name": "mlp"}, "train": length}
        config = configure(**SIGN | sections | settings)
        with closing(Trainer(config, context, observers=[])) as trainer:
            trainer.prepare(**start)
            trainer.run()
        return trainer.config

    train(first, 1)
    resumed = train(later, 2, resume=True)
    assert (resumed.defaults, resumed.sync.recipe) == (first.get("defaults"), expected)
    assert train(later, 1, overwrite=True).defaults == later.get("defaults")


@pytest.mark.slow
def test_fit_passes_its_defaults_on(run):
    x, y = vectors().values()
    fitted = mpidl.fit(x, y, epochs=1, defaults="0.8", output="run", verbose=False, **SIGN)
    fitted.fit(epochs=1, verbose=False)
    tuned = fitted.fit(x, y, epochs=1, verbose=False)
    copy = mpidl.load("run").save("copy")
    for each in (mpidl.load("run"), tuned, mpidl.load(copy)):
        assert (each.settings["defaults"], each.settings["sync"]["recipe"]) == ("0.8", True)
    assert mpidl.load_config("copy/run.toml").defaults == "0.8"
    for command in ("evaluate run", "runs run copy", "report run", "train run/run.toml --resume"):
        run(command)
    assert "defaults" not in mpidl.fit(x, y, epochs=1, verbose=False, **SIGN).settings
    with raises(ConfigError, setting="defaults"):
        mpidl.fit(x, y, defaults="9")


@pytest.mark.ci
def test_init_and_the_examples_write_the_line(run):
    np.savez("a", **vectors())
    run("shard a.npz --out data")
    run("init data")
    for path in (Path("run.toml"), *ROOT.glob("examples/*/*.toml")):
        settings = tomllib.loads(path.read_text())
        assert "data" not in settings or settings["defaults"] == NEWEST, path
