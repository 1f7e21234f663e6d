"""The warmup and the recipe in [sync]: lengths, notes and errors."""

import pytest

from mpidl.config import SyncConfig, build_config
from mpidl.config.plan import RunPlan
from mpidl.config.sync import count_warmup_steps
from mpidl.errors import ConfigError
from mpidl.options import Place, Section
from mpidl.sync import STRATEGIES, LocalSGD
from tests.support.raising import raises

LOCAL = {"strategy": "local_sgd"}


def make_plan(sync, optimizer="adamw", ranks=2, **train):
    """Return the plan of 10 epochs of 100 steps, and all its notes."""
    tree = {"data": {"train": "a"}, "optim": {"name": optimizer}, "sync": sync}
    notes = []
    config = build_config(tree | {"train": {"epochs": 10} | train}, "test", note=notes.append)
    plan = RunPlan(config, 100, ranks)
    return plan, [*notes, *plan.find_unused()]


@pytest.mark.parametrize(
    ("sync", "steps"),
    [
        ({"compression": "topk"}, 0),
        ({"compression": "topk", "recipe": True}, 250),
        ({"compression": "sign", "recipe": True}, 150),
        ({"compression": "sign", "recipe": True, "warmup_steps": 0}, 0),
        ({"compression": "int8", "warmup_epochs": 1.5}, 150),
        ({"strategy": "gossip", "recipe": True, "warmup_steps": 7}, 7),
        (LOCAL | {"recipe": True, "start_epoch": 3}, 300),
        ({"masked": True, "warmup_steps": 7}, 0),
    ],
)
def test_the_length_of_the_warmup(sync, steps):
    plan, _ = make_plan(sync, max_steps=500)  # which must not move the switch
    assert plan.count_exact_steps() == steps
    assert (f"step {steps}\n" in plan.describe()) == bool(steps)


@pytest.mark.parametrize(
    ("sync", "more", "words"),
    [
        (LOCAL, {"optimizer": "sgd"}, ""),
        (LOCAL | {"recipe": True}, {"optimizer": "sgd"}, "sync.recipe has"),
        (LOCAL, {"ranks": 1}, ""),
        (LOCAL | {"recipe": False}, {}, ""),
        (LOCAL | {"recipe": True}, {}, ""),
        ({"compression": "bf16"}, {}, ""),
        ({"compression": "bf16", "recipe": True}, {}, "sync.recipe has"),
        ({"strategy": "zero", "recipe": True}, {}, "sync.recipe has"),
        ({"warmup_steps": 3}, {}, "sync.warmup_steps"),
        (LOCAL | {"recipe": True, "warmup_epochs": 10}, {}, "no traffic"),
    ],
)
def test_notes(sync, more, words):
    _, notes = make_plan(sync, **more)
    assert [words in note for note in notes] == [True] * bool(words)


def test_with_sgd_only_sign_needs_a_warmup():
    sign, _ = make_plan({"compression": "sign", "recipe": True}, "sgd")
    local, _ = make_plan(LOCAL | {"recipe": True}, "sgd")
    assert [sign.count_exact_steps(), local.count_exact_steps()] == [150, 0]
    assert local.count_exact_steps(has_schedule=False) == 150  # the module chooses its optimizer


@pytest.mark.parametrize("other", ["warmup_epochs", "start_epoch"])
def test_two_lengths_are_rejected(other):
    with raises(ConfigError, f"sync.{other}", setting="sync.warmup_steps"):
        make_plan(LOCAL | {"warmup_steps": 1, other: 1})


@pytest.mark.parametrize("setting", [{"recipe": True}, {"warmup_epochs": 1}])
def test_a_loop_of_unknown_length_needs_warmup_steps(setting):
    with raises(ConfigError, "warmup_steps"):
        count_warmup_steps(SyncConfig.read(LOCAL | setting, Place()), 1, 0)


def test_unset_settings_are_not_stored():
    assert not SyncConfig.read(LOCAL, Place()).to_tree().keys() & set(SyncConfig._OVERRIDABLE)


def test_a_custom_strategy_keeps_its_option_of_the_same_name(monkeypatch):
    class Custom(LocalSGD):
        class Options(Section, frozen=True):
            warmup_steps: int = 0
            recipe: str = ""

    monkeypatch.setitem(STRATEGIES.entries, "custom", "")
    monkeypatch.setitem(STRATEGIES._loaded, "custom", Custom)
    tree = {"strategy": "custom", "warmup_steps": 5, "recipe": "mine"}
    sync = SyncConfig.read(tree, Place())
    assert sync.options == Custom.Options(5, "mine")
    assert count_warmup_steps(sync, 10, 100) == 0
    assert sync.to_tree().items() >= tree.items()
