"""What both contracts promise, of every strategy in the registry."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from mpidl.errors import ConfigError
from mpidl.sync import STRATEGIES, AsynchronousStrategy, RunInfo, SynchronousStrategy
from tests.support.raising import raises

RUN = RunInfo(ranks=4, micro_batches=4)
REFUSED: dict[str, Any] = {
    "train.precision": {"precision": "float16"},
    "data.driver": {"collective_reads": True},
}


@pytest.mark.parametrize("name", STRATEGIES)
def test_it_has_one_of_the_two_contracts(name: str) -> None:
    kind = STRATEGIES[name]
    assert issubclass(kind, SynchronousStrategy) != issubclass(kind, AsynchronousStrategy)
    assert not kind.__abstractmethods__
    kind.check(kind.Options(), RUN)


@pytest.mark.parametrize("where", REFUSED)
@pytest.mark.parametrize("name", STRATEGIES)
def test_asynchronous_ones_refuse_what_needs_ranks_in_step(name: str, where: str) -> None:
    kind = STRATEGIES[name]
    run = replace(RUN, **REFUSED[where])
    if issubclass(kind, SynchronousStrategy):
        kind.check(kind.Options(), run)
    else:
        with raises(ConfigError, setting=where) as caught:
            kind.check(kind.Options(), run)
        assert caught.value.remedy


@pytest.mark.parametrize("name", STRATEGIES)
def test_batch_norm_over_all_ranks_needs_passes_in_lockstep(name: str) -> None:
    kind = STRATEGIES[name]
    run = replace(RUN, needs_collective=True)
    if kind.runs_in_lockstep(kind.Options()):
        kind.check(kind.Options(), run)
    else:
        with raises(ConfigError, "batch norm", setting="sync.strategy"):
            kind.check(kind.Options(), run)
    kind.check(kind.Options(), replace(RUN, ranks=0, needs_collective=True))  # not known yet


@pytest.mark.parametrize("name", STRATEGIES)
def test_at_least_one_rank_trains(name: str) -> None:
    kind = STRATEGIES[name]
    if kind.training_ranks(kind.Options(), 1):
        assert kind.training_ranks(kind.Options(), 4) <= 4
        kind.check(kind.Options(), replace(RUN, ranks=1))
    else:
        with raises(ConfigError, "worker", setting="sync.servers"):
            kind.check(kind.Options(), replace(RUN, ranks=1))


@pytest.mark.parametrize("name", STRATEGIES)
def test_every_strategy_accepts_gpus_unless_a_subclass_needs_the_host(name: str) -> None:
    kind = STRATEGIES[name]
    run = replace(RUN, host_memory=False)
    kind.check(kind.Options(), run)
    if issubclass(kind, AsynchronousStrategy):
        with raises(ConfigError, "host memory", setting="sync.strategy"):
            type("Custom", (kind,), {"host_only": True}).check(kind.Options(), run)
