"""The ways to divide a model among ranks."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mpidl.errors import ConfigError
from mpidl.models import MODELS, build_layers
from mpidl.nn.model import declare_layers
from mpidl.parallel.mesh import Mesh
from mpidl.report.performance.machine import Machine
from mpidl.report.performance.split import DividedTraining, Links, compare_meshes, meshes, plan_mesh
from mpidl.report.performance.stages import Blueprint, Divider

pytestmark = pytest.mark.ci

NODE = Machine(ranks_per_node=8, gflops=1000)


def blueprint(name: str, shape: tuple[int, ...], **options: Any) -> Blueprint:
    return Blueprint(lambda: build_layers(name, shape, 64, options), shape, MODELS[name].split)


GPT = blueprint("gpt", (64,), width=64, depth=4, heads=8)
TIED = {"width": 64, "depth": 4, "heads": 8, "tied": True}
JOB = DividedTraining(GPT, global_batch=64, micro_batches=16, buffers=2)


@given(st.integers(1, 96))
def test_every_mesh_is_found_once(ranks: int) -> None:
    found = list(meshes(ranks))
    assert all(mesh.data * mesh.model == ranks for mesh in found)
    assert len(set(found)) == len(found)
    powers = [e for p in range(2, ranks + 1) if (e := _exponent(ranks, p)) and _is_prime(p)]
    assert len(found) == math.prod(math.comb(e + 4, 4) for e in powers)


def _exponent(number: int, prime: int) -> int:
    count = 0
    while number % prime == 0:
        number, count = number // prime, count + 1
    return count


def _is_prime(number: int) -> bool:
    return all(number % divisor for divisor in range(2, math.isqrt(number) + 1))


@pytest.mark.parametrize("stages", [1, 2, 3, 6])
def test_stages_have_the_whole_model_together(stages: int) -> None:
    layers = list(GPT.make())
    declared, shapes = declare_layers(layers, GPT.shape)
    found = Divider(GPT).stages(Mesh(pipeline=stages))
    assert sum(one.parameters for one in found) == sum(s.size for own in declared for s in own)
    flops = sum(layer.flops(shape) for layer, shape in zip(layers, shapes, strict=False))
    assert sum(one.forward for one in found) == pytest.approx(flops)


def test_a_tied_table_counts_once_and_travels() -> None:
    tied = replace(GPT, make=lambda: build_layers("gpt", (64,), 64, TIED))
    free, own = (Divider(one).stages(Mesh(pipeline=2)) for one in (GPT, tied))
    table = 64 * 64
    assert [a.parameters - b.parameters for a, b in zip(free, own, strict=True)] == [0, table]
    assert [stage.copies for stage in own] == [0, table]
    assert [stage.copies for stage in Divider(tied).stages(Mesh(data=2))] == [0]
    apart, lent = (
        plan_mesh(replace(JOB, blueprint=b), NODE, Mesh(pipeline=2)) for b in (GPT, tied)
    )
    assert lent.sent["pipeline"] == apart.sent["pipeline"] + 4 * table


@pytest.mark.parametrize("axis", ["tensor", "sequence"])
def test_ranks_that_divide_layers_do_less_each(axis: str) -> None:
    (whole,), (part,) = (Divider(GPT).stages(Mesh(**{axis: size})) for size in (1, 4))
    assert whole.forward / 4 <= part.forward < 0.4 * whole.forward
    assert not whole.messages and {one.axis for one in part.messages} == {axis}


@pytest.mark.slow
def test_memory_decides_what_is_possible() -> None:
    roomy = compare_meshes(JOB, NODE, 8)
    assert roomy[0].mesh == Mesh(data=8)
    narrow = compare_meshes(JOB, NODE, 8, memory_limit=0.6 * roomy[0].memory.total)
    best = narrow[0]
    assert not best.refused and best.mesh.model > 1
    assert best.memory.total <= 0.6 * roomy[0].memory.total
    replicas = next(way for way in narrow if way.mesh == Mesh(data=8))
    assert "GiB" in replicas.refused and narrow.index(replicas) > narrow.index(best)


def test_a_slow_network_favors_pipelines_over_tensors() -> None:
    machine = Machine(bandwidth_gb_s=0.1, gflops=1000)
    pipeline, tensor = (plan_mesh(JOB, machine, Mesh(**{a: 4})) for a in ("pipeline", "tensor"))
    assert pipeline.seconds < tensor.seconds
    assert pipeline.sent["pipeline"] < tensor.sent["tensor"] and pipeline.bubble > tensor.bubble


def test_shared_state_needs_less_memory() -> None:
    own, *shared = (plan_mesh(replace(JOB, zero=stage), NODE, Mesh(data=4)) for stage in range(4))
    for way in shared:
        assert way.memory.state * 4 == own.memory.state and way.seconds < own.seconds
    whole = own.memory.state / JOB.buffers
    assert [way.memory.parameters / whole for way in shared] == [2.5, 1.5, 0.5]


def test_impossible_ways_say_why() -> None:
    ways = {way.mesh: way.refused for way in compare_meshes(replace(JOB, global_batch=4), NODE, 8)}
    assert "experts" in ways[Mesh(expert=2, tensor=4)] and not ways[Mesh(tensor=8)]
    assert "too few" in ways[Mesh(data=8)]
    with pytest.raises(ConfigError, match="heads"):
        plan_mesh(JOB, NODE, Mesh(tensor=16))


def test_a_check_of_the_run_is_heard() -> None:
    def check(mesh: Mesh) -> None:
        if mesh.model > 1:
            raise ConfigError("whole models only")

    ways = compare_meshes(JOB, NODE, 4, check=check)
    assert [way.refused for way in ways].count("") == 1


def test_neighbors_share_a_node() -> None:
    machine = Machine(ranks_per_node=4, reduce_gb_s=1000)
    links = Links(machine, Mesh(data=4, tensor=4))
    assert not links.leaves_node("tensor") and links.leaves_node("data")
    alone = Links(replace(machine, ranks_per_node=1), Mesh(data=4))
    # four ranks of a node send at once through its link
    assert links.seconds("data", "sum", 1 << 20) > 3 * alone.seconds("data", "sum", 1 << 20)


def test_waiting_ranks_leave_their_core_to_others() -> None:
    """Where ranks share cores, an idle stage costs less."""
    deep = Mesh(pipeline=4)
    apart, crowded = (plan_mesh(JOB, replace(NODE, cores_per_node=n), deep) for n in (0, 2))
    assert crowded.parts["waiting"] < apart.parts["waiting"]
    assert crowded.parts["compute"] == apart.parts["compute"]
