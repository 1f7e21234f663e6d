"""Calibration with measured runs, and the accuracy that `mpidl plan` claims."""

from __future__ import annotations

import importlib
from dataclasses import replace

import pytest

from mpidl.report.performance.calibration import (
    ACCURACY,
    RANGE_ABOVE,
    Calibration,
    efficiency_range,
)
from mpidl.report.performance.machine import Machine
from mpidl.report.performance.step import Work, plan_step
from tests.paths import ROOT

pytestmark = pytest.mark.ci

WORK = Work(gradient_bytes=102_000_000, compute=0.1)
CPUS = Machine(ranks_per_node=4)
GPUS = replace(CPUS, gpu_link_gb_s=150)


@pytest.mark.parametrize("machine", [CPUS, GPUS])
@pytest.mark.parametrize("sizes", [(1,), (4,), (4, 8), (1, 4, 8, 16)])
def test_runs_that_follow_the_model_recover_its_compute_time(machine, sizes):
    measured = {size: plan_step(machine, size, WORK).seconds for size in sizes}
    model = Calibration(machine, replace(WORK, compute=7.0), measured)
    assert model.work.compute == pytest.approx(WORK.compute)
    assert model.predict(64).seconds == pytest.approx(plan_step(machine, 64, WORK).seconds)


@pytest.mark.parametrize("machine", [CPUS, GPUS])
def test_a_slower_network_is_extrapolated_from_two_nodes(machine):
    work, actual = replace(WORK, overlap=False), replace(machine, bandwidth_gb_s=1.0)
    measured = {size: plan_step(actual, size, work).seconds for size in (4, 8)}
    predicted = Calibration(machine, work, measured).predict(64).seconds
    assert predicted == pytest.approx(plan_step(actual, 64, work).seconds, rel=0.05)


def test_measured_runs_are_reproduced_and_never_imply_superlinear_scaling():
    measured = {1: 0.1, 4: 0.13, 8: 0.07}
    model = Calibration(GPUS, WORK, measured)
    assert {size: model.predict(size).seconds for size in measured} == pytest.approx(measured)
    assert model.predict(2).unexplained == pytest.approx(0, abs=1e-9)
    assert model.predict(16).efficiency == pytest.approx(1)


@pytest.mark.parametrize("efficiency", [1e-4, 0.1, 0.5, 0.99, 1.0])
def test_the_range_contains_the_estimate_and_is_at_most_15_points_wide(efficiency):
    low, high = efficiency_range(efficiency)
    assert 0 < low < efficiency <= high <= min(1, low + 0.15 + 1e-12)


def test_the_constants_and_the_stated_errors_follow_from_the_published_runs(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "scripts")
    published = importlib.import_module("published")
    assert published.fit(published.DEVELOPMENT) == (Machine().node_spread, RANGE_ABOVE)
    for calibrated in (False, True):
        rows = []
        for runs in (published.DEVELOPMENT, published.BLIND):
            usable = [run for run in runs if run.small_runs or not calibrated]
            predictions = published.validate(usable, calibrated=calibrated)
            error = f" {published.mean_error(predictions):.1f} "
            assert error in ACCURACY
            rows += predictions
        inside = sum(row.is_in_range for row in rows)
        assert f"{inside} of these {len(rows)}" in ACCURACY
