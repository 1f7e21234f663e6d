"""`defaults` sets ordinary settings where they are relevant, and a resumed run keeps its value."""

import re
import tomllib
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
from packaging.version import Version

import mpidl
from mpidl.checkpoint.file.format import version_for
from mpidl.config import build_config
from mpidl.config.defaults import DEFAULTS, NEWEST, Default, apply_defaults, has_default
from mpidl.config.plan import RunPlan
from mpidl.errors import ConfigError
from mpidl.migrations.opening import FORMATS
from mpidl.train.trainer import Trainer
from tests.paths import ROOT
from tests.support.commands import vectors
from tests.support.data.planned import make_runner
from tests.support.raising import raises

run = pytest.fixture(make_runner, name="run")
SIGN = {"sync": {"compression": "sign"}, "optim": {"name": "adamw", "lr": 0.01}}


def configure(note=lambda text: None, **settings):
    return build_config({"data": {"train": "data"}} | settings, "test", note=note)


def describe(entry):
    return entry.describe() if isinstance(entry, Default) else entry.name


def test_the_entries_of_a_release_never_change():
    released = DEFAULTS.keys() - {NEWEST}
    assert {name: list(map(describe, DEFAULTS[name])) for name in released} == {
        "0.8": [
            "sync.recipe = true",
            "sync.by_node = true",
            "sync.average_every = 1",
            "data.named_axes = true",
            "data.share_scales = true",
            "no_upgrade_warnings",
        ],
        "0.9": ["checkpoint.every_minutes = 10.0", "data.exact_levels = true", "named_output_axes"],
        "0.10": [
            "data.aligned_axes = []",
            "train.inspect_metrics = false",
            "raw_targets",
            "columns_by_name",
        ],
        "0.11": [
            'data.spatial_axes = "all"',
            "data.ignore_rare_gaps = true",
            "data.use_groups = true",
            "rounding_ties",
            "copies_by_label",
        ],
        "0.12": [
            "one_pass",
            "wide_linear_models",
            "sized_models",
            "staggered_axes",
            "hogwild_bursts",
            "used_up_skips",
            "break_ends_epoch",
            "kept_time_limit",
            "first_rank_values",
        ],
        "0.13": [
            "xarray_axes",
            "coordinate_columns",
            "log_scales",
            "merged_quantiles",
            "repeated_dry_run",
        ],
    }
    assert mpidl.__version__.startswith(f"{NEWEST}.")
    settings = [each for name in DEFAULTS for each in DEFAULTS[name] if isinstance(each, Default)]
    assert not any(each.is_set(configure()) for each in settings)


def test_a_release_includes_its_own_entries_and_the_earlier_ones():
    for since, entries in DEFAULTS.items():
        for entry in entries:
            assert not has_default(None, entry.name)
            for release in (*DEFAULTS, "9.0"):
                assert has_default(release, entry.name) == (Version(release) >= Version(since))
    with pytest.raises(KeyError):
        has_default(None, "misspelled")


def test_each_release_needs_the_checkpoint_version_that_it_introduced():
    for release in DEFAULTS:
        version = version_for(configure(defaults=release).to_tree())
        assert FORMATS["checkpoint"].versions[version] == f"{release}.0"
    assert version_for(configure(backend={"name": "gpu"}).to_tree()) == 13


@pytest.mark.ci
@pytest.mark.static
def test_the_source_queries_each_behavior_and_compares_no_release():
    source = "\n".join(path.read_text() for path in ROOT.glob("mpidl/**/*.py"))
    queried = set(re.findall(r'has_default\(\s*.+?, "([\w.]+)"\s*\)', source))
    entries = {each.name: each for name in DEFAULTS for each in DEFAULTS[name]}
    assert queried <= entries.keys()
    assert all(isinstance(entries[name], Default) for name in entries.keys() - queried)
    assert not re.findall(r'defaults\W* (?:[=!<>]=|[<>]|in|not in) \(?(?:None, )?"\d.*', source)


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
