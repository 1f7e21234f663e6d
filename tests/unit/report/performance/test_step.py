"""Predicted training steps."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise
from types import SimpleNamespace

import numpy as np
import pytest

from mpidl.collectives.algorithms import ALL_REDUCE
from mpidl.collectives.dispatch import algorithm_for
from mpidl.report.performance.machine import Machine
from mpidl.report.performance.step import Work, plan_step

pytestmark = pytest.mark.ci

RESNET = Work(gradient_bytes=102_000_000, compute=0.25, spread=0.0)


def test_without_spread_only_communication_costs() -> None:
    machine = Machine(latency_us=5, bandwidth_gb_s=12.5, node_spread=0)
    step = plan_step(machine, 1024, RESNET)
    assert step.efficiency >= 0.9 and step.slowest == RESNET.compute
    assert step.seconds == pytest.approx(0.25 + step.exposed)
    assert step.exposed >= step.bucket_seconds * 0.999
    apart = plan_step(machine, 1024, replace(RESNET, overlap=False))
    assert apart.exposed == pytest.approx(apart.communication)
    assert apart.efficiency < step.efficiency


def test_a_slow_network_shows() -> None:
    assert plan_step(Machine(bandwidth_gb_s=0.125), 64, RESNET).efficiency < 0.2


def test_more_ranks_wait_longer_for_the_slowest() -> None:
    work = replace(RESNET, spread=0.05)
    steps = [plan_step(Machine(), ranks, work) for ranks in (1, 8, 64, 4096)]
    assert steps[0].slowest == work.compute
    assert all(a.slowest < b.slowest for a, b in pairwise(steps))
    assert all(a.efficiency > b.efficiency for a, b in pairwise(steps))


def test_input_counts_where_the_storage_is_slower_than_the_step() -> None:
    work = replace(RESNET, input_bytes=5e6, storage_gb_s=10)
    assert plan_step(Machine(), 64, work).starved == 0
    crowded = plan_step(Machine(), 1024, work)
    assert crowded.seconds == pytest.approx(1024 * 5e6 / 10e9)
    assert crowded.starved == pytest.approx(crowded.seconds - crowded.slowest - crowded.exposed)


@pytest.mark.parametrize("algorithm", ["auto", "hierarchical", "tree"])
@pytest.mark.parametrize("micro_batches", [4, 256])
@pytest.mark.parametrize(("size", "per_node"), [(2, 1), (4, 4), (24, 3), (64, 1), (128, 2)])
def test_the_priced_algorithm_is_the_one_that_a_run_selects(
    size: int, per_node: int, micro_batches: int, algorithm: str
) -> None:
    machine = Machine(ranks_per_node=per_node)
    work = Work(4 << 20, 0.25, 2 << 20, algorithm=algorithm, micro_batches=micro_batches)
    step, nodes = plan_step(machine, size, work), machine.nodes(size)
    group = SimpleNamespace(
        nodes=nodes, shares=per_node > 1, protected=False, piece=0, tuning_table={}
    )
    bucket = np.empty(step.bucket_bytes // 4, np.float32)
    selected = algorithm_for(algorithm, bucket, group, exact=micro_batches % size == 0)
    assert ALL_REDUCE[step.algorithm].make(nodes) is getattr(selected, "func", selected)
    assert step.bucket_seconds == step.algorithms[step.algorithm]


def test_gpus_are_limited_by_the_slower_of_their_link_and_the_network() -> None:
    machine = Machine(ranks_per_node=8, gpu_link_gb_s=150, latency_us=1e-6, node_latency_us=1e-6)
    for size, rate in ((8, 150e9), (16, 12.5e9)):
        step = plan_step(machine, size, RESNET)
        assert step.algorithm == "nccl"
        assert step.communication == pytest.approx(2 * (size - 1) / size * 102e6 / rate)
    pcie = replace(machine, gpu_link_gb_s=12, bandwidth_gb_s=200)
    assert plan_step(pcie, 16, RESNET).communication == pytest.approx(2 * 15 / 16 * 102e6 / 12e9)


def test_gpus_use_nccl_all_reduce_for_any_number_of_micro_batches() -> None:
    machine = Machine(ranks_per_node=8, gpu_link_gb_s=150)
    exact = plan_step(machine, 64, replace(RESNET, micro_batches=64))
    assert exact.communication == plan_step(machine, 64, RESNET).communication


def test_zero_hides_only_the_reduce_scatter_of_stages_1_and_2_on_gpus() -> None:
    gpus = Machine(ranks_per_node=8, gpu_link_gb_s=150)
    second, third = (plan_step(gpus, 16, replace(RESNET, zero_stage=stage)) for stage in (2, 3))
    assert second.exposed == pytest.approx(second.communication / 2 + second.bucket_seconds)
    assert third.exposed == pytest.approx(third.communication)
    assert third.communication > second.communication
    on_cpus = plan_step(Machine(ranks_per_node=8), 16, replace(RESNET, zero_stage=2))
    assert on_cpus.exposed == pytest.approx(on_cpus.communication)
