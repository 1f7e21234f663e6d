"""Ranks that divide a model agree: on what all of them have, on losses, and on waiting."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from mpidl.assembly.build import note_small_batch_norm
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.base.log import route_messages
from mpidl.collectives import Group, all_reduce
from mpidl.compression import COMPRESSORS, CompressionChoice
from mpidl.nn import BatchNorm, CrossEntropy, Model
from mpidl.optim import Adam, LossScaler
from mpidl.options import Place
from mpidl.parallel.loss import DividedCrossEntropy
from mpidl.parallel.ranks import Division
from mpidl.parallel.section import ParallelConfig
from mpidl.sync import AllReduce
from tests.support.training.model_parallel import CASES, Case, make_model, own_batches, train

pytestmark = pytest.mark.mpi


@pytest.mark.slow
@pytest.mark.ranks(4)
@pytest.mark.parametrize("axis", ["tensor", "expert"])
@pytest.mark.parametrize("name", COMPRESSORS)
def test_compressed_gradients_keep_common_parameters_equal(
    context: Any, name: str, axis: str
) -> None:
    """Norms and biases, whatever gradients the other parameters of a rank have."""
    case, division = CASES["gpt_moe"], Division.of(ParallelConfig(**{axis: 2}), context)
    model = make_model(case, division, np.float32)
    chosen = CompressionChoice.read({"name": name}, Place())
    options = AllReduce.Options(compression=chosen, overlap="layers", bucket_mib=0.01)
    feed = own_batches(make_model(case), case, division)
    strategy = partial(AllReduce, options=options)
    train(model, case, division, feed, division.data_ranks.size, strategy=strategy)
    common = {
        key: model.parameters.value(key)
        for key, slot in model.parameters.slots.items()
        if slot.spec.slab is None
    }
    assert len(common) > 10
    every = context.allgather_object({key: v.tobytes() for key, v in common.items()}, dict)
    assert [key for key in common if len({one[key] for one in every}) > 1] == []


@pytest.mark.ci
@pytest.mark.ranks(2, 4)
def test_one_overflow_is_one_of_all(context: Any) -> None:
    """In a part of a tensor that one rank has."""
    sizes = [{"tensor": context.size}, {"expert": context.size}]
    sizes += [{"tensor": 2, "pipeline": 2}] if context.size == 4 else []
    for mesh in sizes:
        division = Division.of(ParallelConfig(**mesh), context)
        model = make_model(CASES["gpt_moe"], division)
        division.connect(model)
        scaler = LossScaler(model.parameters, dynamic=True)
        for broken in (False, True):
            model.parameters.gradients[:] = np.inf if broken and context.rank == 0 else 1.0
            assert scaler.accept() is not broken, mesh
        assert scaler.scale == 32768


@pytest.mark.slow
@pytest.mark.ranks(4)
def test_four_ranks_have_a_quarter_each(context: Any) -> None:
    """Of parameters, gradients and the state of the optimizer; norms are on two ranks."""
    case = Case("gpt", (24,), {"width": 64, "depth": 4, "heads": 4})
    division = Division.of(ParallelConfig(tensor=2, pipeline=2), context)
    own, whole = (held_bytes(make_model(case, part)) for part in (division, None))
    for held in context.allgather_object(own, int):
        assert held == pytest.approx(whole / 4, rel=0.05)


def held_bytes(model: Model) -> int:
    """What training keeps between steps."""
    parameters = model.parameters
    state = Adam(parameters, model.ops).state.values()
    return sum(array.nbytes for array in (parameters.values, parameters.gradients, *state))


@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("shares", [False, True])
def test_divided_classes_have_the_loss_of_all(context: Any, shares: bool) -> None:
    """With labels, some of which are missing, and with shares of mixed samples."""
    rng, ops, classes = np.random.default_rng(3), NumpyOps(), 11
    logits = 5 * rng.normal(size=(6, 4, classes))
    targets: Any = rng.integers(-1, classes, (6, 4))
    if shares:
        targets = np.eye(classes)[targets] * 0.7 + np.eye(classes)[rng.permuted(targets)] * 0.3
    wanted = CrossEntropy(ops)(logits, targets, 12)
    edges = [classes * rank // context.size for rank in (context.rank, context.rank + 1)]
    own = np.ascontiguousarray(logits[..., slice(*edges)])
    group = Group(context.comm, name="classes")
    found = DividedCrossEntropy(CrossEntropy(ops), group, (edges[0], edges[1]))(own, targets, 12)
    np.testing.assert_allclose(found.losses, wanted.losses, atol=1e-12)
    np.testing.assert_allclose(found.gradient, wanted.gradient[..., slice(*edges)], atol=1e-12)
    np.testing.assert_array_equal(found.correct_mask, wanted.correct_mask)


@pytest.mark.ci
def test_small_batch_statistics_of_any_stage_are_noted(context: Any) -> None:
    layers = [BatchNorm()] if context.rank == context.size - 1 else []
    train: Any = SimpleNamespace(global_batch=8, micro_batch_count=4)
    notes: list[str] = []
    model: Any = SimpleNamespace(walk=lambda: layers)
    with route_messages(notes.append):
        note_small_batch_norm(train, model, 4, context)
    assert len(notes) == 1 and " 2 samples" in notes[0]


@pytest.mark.ci
def test_slow_divisions_are_noted(context: Any) -> None:
    """Layers divided between nodes, and samples that most layers need whole."""
    apart = replace(context, node=context.rank)
    (note,) = Division.of(ParallelConfig(tensor=context.size), apart).notes()
    assert f"{context.size} nodes" in note
    division = Division.of(ParallelConfig(sequence=context.size), context)
    make_model(Case("cnn", (48, 8, 1), {"channels": (4,), "hidden": (400,)}), division)
    (note,) = division.notes()
    assert "parallel.sequence" in note and "layer flatten1" in note


@pytest.mark.ranks(3)
def test_messages_go_on_while_ranks_wait_in_shared_memory(context: Any) -> None:
    """Rank 0 waits for rank 1, which needs an answer to the large message of rank 0 first."""
    comm, data = context.comm, np.ones(4 << 20)
    pair = Group(comm.Split(int(context.rank > 1), context.rank), name="two of them")
    if context.rank == 0:
        request = comm.Isend(data, 2, 5)
    if context.rank == 1:
        comm.Recv(data[:1], 2, 6)
    if context.rank < 2:
        all_reduce(np.ones(3), comm=pair)
    if context.rank == 0:
        request.Wait()
    if context.rank == 2:
        comm.Recv(data, 0, 5)
        comm.Send(data[:1], 1, 6)
