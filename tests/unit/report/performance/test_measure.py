"""Fitting latency and bandwidth to measured times."""

from __future__ import annotations

from typing import Any

import pytest

from mpidl.collectives.algorithms import ALL_REDUCE
from mpidl.report.performance.cost import predict
from mpidl.report.performance.machine import Machine
from mpidl.report.performance.measure import LARGE, fit, node_rates

pytestmark = pytest.mark.ci


def test_the_fit_finds_latency_and_rate() -> None:
    sizes = (64, 1 << 20, 1 << 22)
    latency, rate = fit(sizes, [1e-5 + size / 2e9 for size in sizes])
    assert latency == pytest.approx(1e-5, rel=0.01) and rate == pytest.approx(2e9)


def test_a_node_is_described_so_that_its_own_all_reduces_come_out() -> None:
    """Also where single messages are fast: the memory bus is shared."""
    taken = {"reduce": 2e-3, "single": 1e-3, "ring": 9e-3, "shared": 6e-3}
    rates: dict[str, Any] = node_rates(taken | {"small ring": 1e-6, "small shared": 1e-6}, 4)
    machine = Machine(ranks_per_node=4, **rates)
    found = {
        name: predict(ALL_REDUCE[name].make((0, 0, 0, 0)), LARGE // 4, 4, machine)
        for name in ("ring", "hierarchical", "doubling")
    }
    assert found["ring"] == pytest.approx(taken["ring"], rel=0.02)
    assert found["hierarchical"] == pytest.approx(taken["shared"], rel=0.02)
    assert min(found, key=lambda name: found[name]) == "hierarchical"
