"""Steps that a GPU takes without the host: the same training, and nothing waits within a step."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.errors import MpidlError, NumericsError
from mpidl.nn import CrossEntropy, Dense, Dropout, Model
from mpidl.optim import OPTIMIZERS, ParameterGroup
from mpidl.sync import STRATEGIES, StepScalars
from mpidl.train.step.device_step import QueuedModelExecutor, can_queue
from mpidl.train.step.engine import StepBatch, StepOptions, TrainingStep
from mpidl.train.step.parts.batch_passes import ModelPasses
from tests.support.queued import queued_step
from tests.support.training.device_step import MODELS, batch, make, train


def both(ops: Any, context: Any, *args: Any, **options: Any) -> list[TrainingStep]:
    return [make(kind, ops, context, *args, **options) for kind in (TrainingStep, queued_step)]


@pytest.mark.ci("mlp-1")
@pytest.mark.slow
@pytest.mark.parametrize("micro_batches", [1, 4])
@pytest.mark.parametrize("name", MODELS)
def test_the_same_training(gpu_ops: Any, context: Any, name: str, micro_batches: int) -> None:
    steps = both(gpu_ops, context, name, micro_batches=micro_batches, clip_norm=0.5, graphs="auto")
    (wanted, expected), (losses, values) = map(train, steps)
    np.testing.assert_allclose(losses, wanted, rtol=1e-5)
    np.testing.assert_allclose(values, expected, rtol=1e-4, atol=1e-6)
    assert steps[0].optimizer.count == steps[1].optimizer.count == 6


@pytest.mark.slow
@pytest.mark.parametrize("micro_batches", [1, 4])
def test_labels_that_are_left_out(gpu_ops: Any, context: Any, micro_batches: int) -> None:
    options: dict[str, Any] = {"micro_batches": micro_batches, "clip_norm": 0.5, "graphs": "auto"}
    steps = both(gpu_ops, context, "gpt", "sgd", **options)
    for step in steps:
        step.loss.lacks_labels = True  # type: ignore[attr-defined]
    (_, expected), (_, values) = map(train, steps)
    np.testing.assert_allclose(values, expected, rtol=1e-4, atol=1e-6)


@pytest.mark.core("mlp")
@pytest.mark.ci("fno", "gpt")
@pytest.mark.slow
@pytest.mark.parametrize("name", MODELS)
def test_a_step_is_one_graph_from_the_second_on(gpu_ops: Any, context: Any, name: str) -> None:
    from tests.gpu.mock_cupy.counters import counted

    step = make(queued_step, gpu_ops, context, name, graphs="auto")
    train(step, 2)
    with counted() as asked:
        step.take(iter([batch(step, 2)]), 0.01, step=2)()
    assert (asked.graphs, asked.launches, asked.products) == (1, 0, 0)


QUEUED = [
    rule
    for rule in OPTIMIZERS
    if OPTIMIZERS[rule].takes_control_array and not OPTIMIZERS[rule].reads_sums
]


@pytest.mark.ci
@pytest.mark.parametrize("rule", QUEUED)
def test_every_optimizer(gpu_ops: Any, context: Any, rule: str) -> None:
    (_, expected), (_, values) = map(train, both(gpu_ops, context, "mlp", rule, clip_norm=0.5))
    np.testing.assert_allclose(values, expected, rtol=1e-4, atol=1e-6)


@pytest.mark.ci("adamw")
@pytest.mark.slow
@pytest.mark.parametrize("rule", QUEUED)
def test_parameter_groups(gpu_ops: Any, context: Any, rule: str) -> None:
    host = make(TrainingStep, NumpyOps(), context, rule=rule)
    device = make(queued_step, gpu_ops, context, rule=rule, graphs="auto")
    names = frozenset(host.model.parameters.slots)
    first = frozenset(name for name in names if name.startswith("dense1."))
    groups = [ParameterGroup(first, 0.3, {"weight_decay": 0.5}), ParameterGroup(names - first)]
    host.optimizer.groups = device.optimizer.groups = groups
    np.testing.assert_allclose(train(device)[1], train(host)[1], rtol=1e-4, atol=1e-6)


@pytest.mark.ci
def test_optimizers_that_read_sums_step_with_the_host(gpu_ops: Any, context: Any) -> None:
    step = make(TrainingStep, gpu_ops, context, rule="lbfgs")
    assert not can_queue(gpu_ops, step.strategy, step.optimizer, StepOptions())
    _, values = train(step)
    _, expected = train(make(TrainingStep, NumpyOps(), context, rule="lbfgs"))
    np.testing.assert_allclose(values, expected, rtol=1e-4, atol=1e-6)


@pytest.mark.ci
@pytest.mark.parametrize("graphs", ["off", "auto"])
def test_nothing_waits_within_a_step(gpu_ops: Any, context: Any, graphs: str) -> None:
    """The host asks for the scalars of a step only when the next one is queued."""
    from tests.gpu.mock_cupy.counters import counted

    step = make(queued_step, gpu_ops, context, "gpt", micro_batches=2, clip_norm=1.0, graphs=graphs)
    train(step, 2)  # the first steps allocate and compile
    given = iter([batch(step, number) for number in range(2)])
    before = step.take(given, 0.1, step=2)
    with counted() as asked:
        after = step.take(given, 0.1, step=3)
    waits = {place for place in asked.waits if "staging.py" not in place}  # for pinned buffers
    assert waits == set()
    assert (asked.graphs, asked.launches > 0) == ((1, False) if graphs == "auto" else (0, True))
    assert before().count == after().count == 8


def test_a_loss_that_is_not_finite_changes_nothing(gpu_ops: Any, context: Any) -> None:
    step = make(queued_step, gpu_ops, context)
    train(step, 1)
    values = gpu_ops.to_host(step.model.parameters.values).copy()
    state = gpu_ops.to_host(step.optimizer.state["first"]).copy()
    bad, good = batch(step, 1), batch(step, 2)
    x, y = next(iter(bad.micro_batches))
    x[...] = np.nan
    given = iter([StepBatch([(x, y)], 4, 4), good])
    taken = [step.take(given, 0.1, step=number) for number in (1, 2)]
    with pytest.raises(NumericsError, match="step 2"):
        taken[0]()
    with pytest.raises(NumericsError, match="at step 2"):
        taken[1]()  # queued before anybody knew
    np.testing.assert_array_equal(gpu_ops.to_host(step.model.parameters.values), values)
    np.testing.assert_array_equal(gpu_ops.to_host(step.optimizer.state["first"]), state)
    assert step.optimizer.count == 1
    step.run(iter([batch(step, 3)]), 0.1, step=1)  # for those who go on
    assert (gpu_ops.to_host(step.model.parameters.values) != values).any()
    assert step.optimizer.count == 2


def test_an_error_on_the_host_is_raised_where_the_ranks_meet(gpu_ops: Any, context: Any) -> None:
    step = make(queued_step, gpu_ops, context, micro_batches=2)
    values = gpu_ops.to_host(step.model.parameters.values).copy()
    taken = step.take(iter([batch(step, 0, break_off=True)]), 0.1)
    with pytest.raises(MpidlError, match="disk failure"):
        taken()
    np.testing.assert_array_equal(gpu_ops.to_host(step.model.parameters.values), values)


@pytest.mark.parametrize(
    ("part", "method"), [(QueuedModelExecutor, "_copy_micro_batch"), (ModelPasses, "run_pass")]
)
def test_an_error_skips_the_all_reduce_if_ranks_wait_in_passes(
    gpu_ops, context, monkeypatch, part, method
):
    step = make(queued_step, gpu_ops, context)
    monkeypatch.setattr(TrainingStep, "waits_in_passes", True)
    monkeypatch.setattr(part, method, Mock(side_effect=OSError("failure")))
    monkeypatch.setattr(step.strategy, "queue_exchange", Mock())
    with pytest.raises(OSError, match="failure"):
        step.take(iter([batch(step, 0)]), 0.1)
    step.strategy.queue_exchange.assert_not_called()


def test_flags_reach_the_others(gpu_ops: Any, context: Any) -> None:
    step = make(queued_step, gpu_ops, context)
    flags = StepScalars(stop=1.0, written=1.0, due=1.0)
    sums = step.run(iter([batch(step, 0)]), 0.1, flags=flags)
    assert (sums.stop, sums.written, sums.due, sums.failed, sums.count) == (1, 1, 1, 0, 4)


@pytest.mark.ci
def test_an_overflow_leaves_the_step_out_and_halves_the_scale(gpu_ops: Any, context: Any) -> None:
    """The same scale, updates and parameters as where the host decides."""
    found = []
    for kind in (TrainingStep, queued_step):
        model = Model([Dense(8, relu=True), Dense(3)], (5,), gpu_ops, compute_dtype=np.float16)
        model.parameters.initialize(1)
        strategy = STRATEGIES["allreduce"](model.parameters, context)
        optimizer = OPTIMIZERS["adam"](strategy.shard, gpu_ops)
        options = StepOptions(scale_loss=True, clip_norm=1.0)
        step = kind(model, CrossEntropy(gpu_ops), strategy, optimizer, context, options)
        step.scaler.scale, step.scaler.interval = 2.0**21, 3
        assert step.lag == 0
        losses, values = train(step, 8)
        found.append((losses, values, step.scaler.scale, step.scaler.good, optimizer.count))
    assert found[0][2:] == found[1][2:] and found[1][4] < 8
    np.testing.assert_allclose(found[1][0], found[0][0], rtol=1e-3)
    np.testing.assert_allclose(found[1][1], found[0][1], rtol=1e-3, atol=1e-5)


@pytest.mark.ci
def test_it_goes_on_from_a_saved_state(gpu_ops: Any, context: Any) -> None:
    """Bias corrections count the updates of the whole run."""
    straight = make(queued_step, gpu_ops, context)
    train(straight, 3)
    resumed = make(queued_step, gpu_ops, context)
    resumed.model.parameters.values[...] = straight.model.parameters.values
    for name, array in straight.optimizer.state.items():
        resumed.optimizer.state[name][...] = array
    resumed.strategy.load_state(straight.strategy.state())
    values = [train(step, 2)[1] for step in (straight, resumed)]
    np.testing.assert_array_equal(*values)


def test_who_takes_steps_like_this(gpu_ops: Any, context: Any) -> None:
    from mpidl.backend.numpy_ops import NumpyOps

    model = Model([Dense(8), Dropout(0.1)], (5,), gpu_ops)
    strategy = STRATEGIES["allreduce"](model.parameters, context)
    local = STRATEGIES["local_sgd"](model.parameters, context)
    optimizer = OPTIMIZERS["adam"](strategy.shard, gpu_ops)
    assert can_queue(gpu_ops, strategy, optimizer, StepOptions())
    assert not can_queue(gpu_ops, local, optimizer, StepOptions())
    assert not can_queue(NumpyOps(), strategy, optimizer, StepOptions())


@pytest.mark.ci
@pytest.mark.parametrize("kind", [TrainingStep, queued_step])
def test_a_step_that_cannot_be_captured_names_the_layer_once(
    gpu_ops, context, kind, monkeypatch, capsys
):
    monkeypatch.setattr(Dense, "capturable", False)
    for graphs, notes in ("auto", 1), ("off", 0):
        train(make(kind, gpu_ops, context, graphs=graphs), 3)
        assert capsys.readouterr().err.count("dense1") == notes
