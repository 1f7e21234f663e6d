"""The registry of all-reduces: its entries, their needs, and the table in the documents."""

from __future__ import annotations

import re

import numpy as np
import pytest

from mpidl.collectives.algorithms import ALL_REDUCE
from mpidl.collectives.plans import LONGEST, PLANS, Plan, PlanCache
from mpidl.collectives.schedule import AllReduceAlgorithm, Exchange, Shared, all_reduce_bytes
from mpidl.comm import mpi
from mpidl.report.performance.cost import predict
from mpidl.report.performance.machine import Machine
from tests.paths import ROOT

PAGE = ROOT / "docs" / "reference" / "strategies.md"


@pytest.mark.parametrize("name", ALL_REDUCE)
def test_an_entry_makes_one_schedule_for_a_placement(name: str) -> None:
    entry = ALL_REDUCE[name]
    assert isinstance(entry, AllReduceAlgorithm)
    assert entry.make((0, 0, 1, 1)) is entry.make((0, 0, 1, 1)), "plans are cached by it"


@pytest.mark.parametrize("name", ALL_REDUCE)
def test_a_fallback_needs_nothing(name: str) -> None:
    fallback = ALL_REDUCE[ALL_REDUCE[name].fallback]
    assert fallback.half and not fallback.shared_memory


@pytest.mark.parametrize("name", ALL_REDUCE)
def test_every_algorithm_has_a_cost(name: str) -> None:
    machine = Machine(ranks_per_node=2)
    algorithm = ALL_REDUCE[name].make(machine.nodes(8))
    assert predict(algorithm, 1 << 20, 8, machine) > 0


def test_the_table_in_the_documents_is_the_registry() -> None:
    section = PAGE.read_text().split("## All-reduce algorithms")[1].split("\n## ")[0]
    documented = re.findall(r"^\| `(\w+)` \|", section, re.MULTILINE)
    assert sorted(documented) == sorted([*ALL_REDUCE, "auto"])


def test_least_traffic_of_an_all_reduce() -> None:
    assert all_reduce_bytes(1000, 1) == 0
    assert all_reduce_bytes(1000, 4) == 1500


def test_short_plans_are_kept_and_long_ones_are_not() -> None:
    cache = PlanCache(0, 2)
    ring = ALL_REDUCE["ring"].make((0, 1))
    plan = cache(ring, 100)
    assert isinstance(plan, Plan) and len(plan.exchanges) == len(plan)
    assert cache(ring, 100) is plan
    long = LONGEST * (1 << 20)
    assert list(cache(ring, long)) == list(ring(0, 2, long))
    for length in np.arange(PLANS) + 1000:
        cache(ring, int(length))
    assert cache(ring, 100) is not plan, "the cache is bounded"


@pytest.mark.core("200")
@pytest.mark.ci
@pytest.mark.parametrize("size", [34, 200, 700])
def test_the_ring_of_many_ranks_is_kept_in_bounded_memory(size, monkeypatch) -> None:
    monkeypatch.setattr("mpidl.collectives.plans.KEPT_ROUNDS", 1000)
    cache = PlanCache(0, size)
    for name in ("ring", "hierarchical"):
        algorithm = ALL_REDUCE[name].make(tuple(rank // 2 for rank in range(size)))
        for length in range(1 << 16, (1 << 16) + 9):
            plan = cache(algorithm, length)
            assert isinstance(plan, Plan) and plan.is_simple and cache(algorithm, length) is plan
            assert sum(map(len, cache._plans.values())) <= max(1000, len(plan))


def test_a_plan_summarizes_its_rounds(context):
    a, b = (Shared("reduce", start, 9, (0, 1)) for start in (0, 1))
    send, receive = Exchange(1, (5, 8), 2, (4, 4), False), Exchange(1, (6, 6), 2, (7, 9), True)
    plan, nobody = Plan([a, send, receive, a, b]), mpi.load().PROC_NULL
    assert (plan.before, plan.after, plan.largest) == ([a], [a, b], 3)
    assert plan.exchanges == [
        (2, 1, slice(5, 8), nobody, slice(4, 4), 0, False),
        (3, nobody, slice(6, 6), 2, slice(7, 9), 2, True),
    ]
    assert plan.is_simple and Plan([send]).is_simple and len(plan.exchanges) < len(plan)
    assert not (Plan([]).is_simple or Plan([send, a, send]).is_simple or Plan([a]).largest)


def test_the_cache_keeps_plans_up_to_each_limit(monkeypatch):
    def algorithm(rank, size, length):
        return iter([Exchange(1, (0, 1), 1, (0, 1), False)] * length)

    def count_kept(*lengths):
        cache = PlanCache(0, 5)
        assert [len(list(cache(algorithm, n))) for n in lengths] == [*lengths]
        return len(cache._plans)

    assert (count_kept(10 + LONGEST), count_kept(11 + LONGEST)) == (1, 0)
    monkeypatch.setattr("mpidl.collectives.plans.KEPT_ROUNDS", 12)
    monkeypatch.setattr("mpidl.collectives.plans.PLANS", 3)
    assert (count_kept(3, 4, 5), count_kept(3, 4, 6), count_kept(3, 13)) == (3, 2, 1)
    assert count_kept(1, 2, 3, 4) == 1
