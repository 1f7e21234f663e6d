"""Unequal shares of a batch."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from mpidl.config import build_config
from mpidl.data import LaneSampler
from mpidl.errors import ConfigError
from mpidl.sync import StepScalars
from mpidl.train.feed import shares
from mpidl.train.feed.shares import borders
from tests.support.raising import raises

SPEEDS = st.lists(st.floats(0.01, 100), min_size=1, max_size=8)


@given(SPEEDS, st.integers(0, 200))
def test_each_rank_has_lanes_in_proportion_to_its_speed(speeds: list[float], more: int) -> None:
    batch = len(speeds) + more
    lanes = np.diff(borders(batch, speeds))
    assert lanes.sum() == batch and lanes.min() >= 1
    exact = batch * np.array(speeds) / sum(speeds)
    assert (lanes <= np.ceil(np.maximum(exact, 1)) + 1).all()  # none gets more than it can do
    assert (np.diff(lanes[np.argsort(speeds, kind="stable")]) >= -1).all()


@pytest.mark.parametrize("window", [None, 2])
@pytest.mark.parametrize("parts", [1, 3, 6])
def test_the_batches_are_those_of_equal_shares(window: int | None, parts: int) -> None:
    def batches(found: tuple[int, ...] | None) -> list[list[int]]:
        steps: dict[int, list[int]] = {}
        for rank in range(3):
            sampler = LaneSampler(101, 12, rank, 3, window=window, borders=found)
            for held in sampler.windows(1):
                numbers = np.concatenate([np.empty(0, int), *(np.arange(*p) for p in held.pieces)])
                for step, rows in enumerate(held.rows, held.first_step):
                    cuts = sampler.cuts(step, parts)
                    assert cuts == sorted(cuts) and (cuts[0], cuts[-1]) == (0, len(rows))
                    steps.setdefault(step, []).extend(numbers[rows].tolist())
        return [steps[step] for step in sorted(steps)]

    assert batches((0, 1, 9, 12)) == batches(None)


@pytest.mark.parametrize("overlap", ["thread", "layers"])
def test_what_a_gpu_computes_is_no_waiting(overlap: str, monkeypatch: pytest.MonkeyPatch) -> None:
    now, queued = [0.0], [0.0]  # seconds

    def synchronize() -> None:
        now[0], queued[0] = now[0] + queued[0], 0.0

    def exchange(start: int, stop: int) -> None:
        synchronize()
        now[0] += 5.0 if overlap == "layers" else 0.0  # until the others are there

    monkeypatch.setattr(shares, "time", SimpleNamespace(perf_counter=lambda: now[0]))
    parameters = SimpleNamespace(ops=SimpleNamespace(synchronize=synchronize))
    strategy: Any = SimpleNamespace(
        parameters=parameters, overlap=overlap, on_gradients_ready=exchange
    )
    speedometer = shares.Speedometer(strategy)
    for _ in range(shares.SKIPPED + 1):
        speedometer.pass_started()
        queued[0] = 8.0
        speedometer.time(exchange)(0, 1)
        speedometer.pass_finished(StepScalars(count=4))
    assert speedometer.report().seconds == 2.0


def test_strategies_that_average_replicas_refuse_shares() -> None:
    tree = {"data": {"train": "x"}, "train": {"shares": "measured"}}
    build_config(tree, "run.toml")
    with raises(ConfigError, match="'local_sgd'", setting="train.shares"):
        build_config(tree | {"sync": {"strategy": "local_sgd"}}, "run.toml")
    with pytest.raises(ConfigError, match="above 0"):
        build_config({"data": {"train": "x"}, "train": {"shares": [1.0, 0.0]}}, "run.toml")
