"""Hints for the names that other frameworks give to settings and their values."""

import numpy as np
import pytest

import mpidl
from mpidl.config import Config, build_config
from mpidl.errors import ConfigError
from mpidl.options import Place, choices_of, unknown_key
from mpidl.options.synonyms import DIFFERENCES, SETTINGS, VALUES


def remedy_for(section, key, value, model="gpt"):
    tree = {"data": {"train": "d"}, "model": {"name": model}}
    (tree.setdefault(section, {}) if section else tree)[key] = value
    with pytest.raises(ConfigError) as caught:
        build_config(tree, "run.toml")
    return caught.value.remedy.partition("choose one of")[0]


def test_every_suggested_setting_exists():
    for setting in {*SETTINGS, *DIFFERENCES}:
        section, _, key = setting.partition(".")
        kind = Config.keys()[section]
        registry = getattr(kind, "REGISTRY", {})
        keys = {*kind.keys(), *(k for name in registry for k in registry.options(name).keys())}
        assert not key or key in keys, setting


@pytest.mark.ci
def test_every_value_synonym_suggests_a_valid_choice():
    for setting, choices in VALUES.items():
        section, key = setting.split(".")
        for choice, names in choices.items():
            assert choice in choices_of(Config.keys()[section].keys()[key])
            for name in names.split():
                assert repr(choice) in remedy_for(section, key, name)


@pytest.mark.parametrize(
    ("section", "key", "value", "meant"),
    [
        ("train", "batch_size", 8, "train.global_batch"),
        ("data", "batch-size", 8, "train.global_batch"),
        ("train", "lr", 0.1, "optim.lr"),
        ("", "learning_rate", 0.1, "optim.lr"),
        ("", "optimizer", {"lr": 0.1}, "optim"),
        ("train", "optimizer", "adam", "optim.name"),
        ("parallel", "context", 2, "parallel.sequence"),
        ("train", "precision", 16, "float16"),
        ("optim", "name", "SGD", "sgd"),
    ],
)
def test_hint(section, key, value, meant):
    assert repr(meant) in remedy_for(section, key, value)


@pytest.mark.parametrize(
    ("model", "meant"), [("gpt", "width"), ("mlp", "hidden"), ("lstm", "units")]
)
def test_hint_depends_on_the_model(model, meant):
    assert f"model.{meant}" in remedy_for("model", "hidden_size", 8, model)


@pytest.mark.parametrize("path", [(), ("server",), ("models", "a")])
def test_other_files_get_no_hint_for_a_run(path):
    assert "train" not in unknown_key(Place(path), "batch_size", ["weight"]).remedy


@pytest.mark.ci
@pytest.mark.parametrize(
    ("arguments", "meant"),
    [
        ({"learning_rate": 0.1}, "optim={'lr'"),
        ({"validation_split": 0.1}, "validation="),
        ({"max_epochs": 2}, "epochs="),
        ({"optim": {"learning_rate": 0.1}}, "lr"),
        ({"sync": "fsdp"}, "zero"),
    ],
)
def test_fit(arguments, meant, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigError) as caught:
        mpidl.fit(np.eye(40, dtype=np.float32), np.arange(40) % 2, **arguments)
    assert meant in caught.value.remedy.partition("choose one of")[0]


def test_standard_aliases():
    assert (mpidl.ModelParallel, mpidl.ModelParallelStep) == (mpidl.Division, mpidl.DividedStep)
