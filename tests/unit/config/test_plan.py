"""The plan of a run, and the table of conflicts."""

import random

import numpy as np
import pytest
from msgspec.structs import replace

from mpidl.config import build_config
from mpidl.config.plan import EPOCH_HOOK, RunPlan
from mpidl.data import LaneSampler
from mpidl.errors import ConfigError
from mpidl.sync.conflicts import CONFLICTS, FEATURES
from mpidl.train.feed.shares import borders


def configure(**sections):
    return build_config({"data": {"train": "a", "validation": "b"}} | sections, "test")


@pytest.mark.ci
@pytest.mark.parametrize("ranks", range(1, 13))
def test_no_pass_exceeds_the_size_that_is_asked_for(ranks):
    rng = random.Random(ranks)
    config = configure()
    for _ in range(40):
        batch = rng.randint(ranks + 1, 100)
        count = rng.randint(1, batch)
        speeds = tuple(rng.uniform(0.1, 3) ** 3 for _ in range(ranks))
        shares = rng.choice(["even", "measured", speeds]) if count > ranks else "even"
        train = replace(config.train, global_batch=batch, micro_batches=count, shares=shares)
        plan = RunPlan(replace(config, train=train), 2, ranks)
        limit = plan.passes * plan.pass_limit if shares == "measured" else batch
        lanes = None if shares == "even" else borders(batch, speeds, limit)
        samplers = [
            LaneSampler(2 * batch - 1, batch, r, ranks, borders=lanes) for r in range(ranks)
        ]
        for step in (0, 1):
            sizes = np.diff([sampler.cuts(step, plan.micro_batches) for sampler in samplers])
            assert sizes.shape == (ranks, plan.passes) and sizes.sum() == batch - step
            assert sizes.max() <= -(-batch // count)


def test_the_default_count_is_not_rounded():
    assert [RunPlan(configure(), 2, ranks).passes for ranks in range(1, 6)] == [4, 2, 1, 1, 1]


@pytest.mark.parametrize(
    ("section", "key", "used", "unused", "more"),
    [
        ("train", "max_steps", 30, 31, {}),
        ("train", "max_steps", 30, 29, {}),
        ("train", "validate_every", 30, 31, {}),
        ("train", "patience", 1, 2, {}),
        ("optim", "warmup_steps", 30, 31, {}),
        ("optim", "warmup_epochs", 3, 4, {}),
        ("optim", "milestones", [2.9], [1, 3], {"schedule": "step"}),
        ("optim", "plateau", {"patience": 0}, {"patience": 1}, {"schedule": "plateau"}),
        ("checkpoint", "every_steps", 30, 31, {}),
        ("checkpoint", "memory_steps", 30, 31, {}),
        ("checkpoint", "keep_every", 4, 7, {}),
    ],
)
def test_a_setting_that_cannot_apply_gets_a_note(section, key, used, unused, more):
    def find_notes(value):
        sections = {"train": {"steps": 30}}
        sections[section] = sections.get(section, {}) | more | {key: value}
        return list(RunPlan(configure(**sections), 10).find_unused())

    assert not find_notes(used)
    (note,) = find_notes(unused)
    assert f"{section}.{key}" in note


@pytest.mark.parametrize(
    ("epoch", "train", "code", "interval", "note"),
    [
        (4, {"epochs": 5000}, "", 200, ""),
        (4, {"steps": 401, "max_steps": 0}, "", 8, ""),
        (4, {"epochs": 100}, "", 4, ""),
        (999, {"epochs": 101}, "", 1998, ""),
        (1000, {"epochs": 500}, "", 1000, ""),
        (4, {"epochs": 5000, "validate_epochs": 7}, "", 28, ""),
        (4, {"epochs": 5000, "validate_epochs": 1}, "", 4, ""),
        (4, {"epochs": 5000, "patience": 9}, "", 4, "train.validate_epochs = 50"),
        (4, {"epochs": 5000, "patience": 9, "validate_epochs": 7}, "", 28, ""),
        (4, {"epochs": 5000}, "a hook", 4, "a hook may count"),
        (4, {"epochs": 5000, "validate_epochs": 7}, "a hook", 28, ""),
        (4, {"epochs": 5000, "validate_epochs": 7}, EPOCH_HOOK, 4, "no effect"),
    ],
)
def test_the_interval_of_validations(epoch, train, code, interval, note):
    plan = RunPlan(configure(train=train), epoch, counting_code=code)
    assert [step for step in range(1, 2 * interval + 1) if plan.validates_at(step)] == [
        interval,
        2 * interval,
    ]
    assert f"evaluations every {interval:,} step(s)" in plan.describe()
    assert [note in text for text in plan.find_unused()] == [True] * bool(note)


def test_the_plateau_schedule_keeps_every_validation():
    config = configure(train={"epochs": 5000}, optim={"schedule": "plateau"})
    assert RunPlan(config, 4).validation_steps == 4


def test_the_table_has_each_feature_and_no_pair_twice():
    pairs = {frozenset(row[:2]) for row in CONFLICTS}
    assert len(pairs) == len(CONFLICTS) and set().union(*pairs) == FEATURES.keys()


def test_one_error_has_the_conflicts_of_the_settings_and_of_the_model():
    with pytest.raises(ConfigError) as caught:
        configure(
            model={"name": "resnet"},
            sync={"strategy": "parameter_server"},
            optim={"ema": 0.9, "schedule": "one_cycle"},
            privacy={"clip": 1.0, "noise": 1.0},
        )
    for term in ("optim.ema", "one_cycle", "[sync]", "batch norm"):
        assert term in caught.value.what
