"""The dry run is like a step, and a step uses PyTorch's fast paths on the emulated GPU."""

import gc
from contextlib import closing
from functools import partial

import numpy as np
import pytest

from tests.gpu import mock_torch

torch = pytest.importorskip("torch")

import mpidl  # noqa: E402
from mpidl import collectives  # noqa: E402
from mpidl.base.log import logger  # noqa: E402
from mpidl.config import build_config  # noqa: E402
from mpidl.nn import FlatParameters, ParameterSpec  # noqa: E402
from mpidl.optim import OPTIMIZERS  # noqa: E402
from mpidl.optim.optimizer import ParameterGroup  # noqa: E402
from mpidl.train.trainer import Trainer  # noqa: E402
from tests.ranks.devices import path_code  # noqa: E402
from tests.ranks.large.runs import STAGE_3, assert_same  # noqa: E402
from tests.support.devices.arrays import xp  # noqa: E402, F401
from tests.support.devices.loops import one_order_of_calls  # noqa: E402
from tests.support.devices.meter import Meter  # noqa: E402
from tests.support.devices.runs import FILE, TORCH, train  # noqa: E402

pytestmark = [pytest.mark.mpi, pytest.mark.environments("host", "cuda", "rocm"), pytest.mark.ci]
on_gpus = pytest.mark.skipif(not mock_torch.mode, reason="needs the emulated device")
with_stage_3 = pytest.mark.parametrize("sync", [{}, STAGE_3], ids=["allreduce", "zero3"])
BFLOAT16 = {"precision": "bfloat16", "micro_batches": 1}


def model(name, **options):
    return {"model": {"name": f"{path_code.__file__}:{name}", **options}}


def measure(context, folder, sections, steps=5):
    """Return the cost of the start of a run, and of its last step but one."""
    settings = {"global_batch": 4, "max_steps": steps, "output": str(folder)}
    tree = sections | {
        "data": {"train": f"{FILE}:Classes", "workers": 0},
        "train": settings | sections.get("train", {}),
    }
    meter = Meter()
    gc.collect()
    with mock_torch.counting() as start:
        trainer = Trainer(build_config(tree, "test"), context, observers=[meter])
    with closing(trainer):
        trainer.prepare()
        trainer.run()
    return start, meter.costs[-2]


@pytest.mark.slow
@with_stage_3
def test_the_dry_run_is_like_a_step(context, shared_path, sync):
    sections = model("Demanding") | {"sync": sync, "train": BFLOAT16 | {"global_batch": 2}}
    _, history = train(context, shared_path, TORCH, sections, steps=2)
    assert len(history.steps) == 2


@pytest.mark.slow
def test_a_module_that_needs_bfloat16_predicts(context, shared_path):
    path, _ = train(context, shared_path, TORCH, model("HalfOnly") | {"train": BFLOAT16}, steps=2)
    predictor = mpidl.Predictor(path, context, backend=TORCH)
    (feature,) = predictor.spec.features
    outputs = predictor.outputs({feature.name: np.ones((5, *feature.shape), np.float32)})
    assert outputs.shape == (5, 3) and np.isfinite(outputs).all()


def update(ops, name, layers, dtype, options):
    """Take steps with two groups and a skipped parameter. Return the buffers and a step's cost."""
    shapes = {f"{kind}{i}": (5, 3)[: 1 + (kind == "w")] for i in range(layers) for kind in "wb"}
    parameters = FlatParameters([ParameterSpec(*item) for item in shapes.items()], ops, dtype)
    optimizer = OPTIMIZERS[name](parameters, ops, weight_decay=0.1, **options)
    biases = frozenset(name for name in shapes if name[0] == "b")
    weights = ParameterGroup(frozenset(shapes) - biases)
    optimizer.groups = [weights, ParameterGroup(biases, 2.0, {"weight_decay": 0.0})]
    rng = np.random.default_rng(0)
    for buffer in parameters.values, parameters.gradients:
        buffer[...] = ops.to_device(rng.normal(size=buffer.size).astype(dtype))
    optimizer.step_without({"w1"}, 0.1)
    with mock_torch.counting() as cost:
        optimizer.step(0.1)
    return [ops.to_host(array) for array in (parameters.values, *optimizer.state.values())], cost


@pytest.mark.ci(on="rocm")
@on_gpus
@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize(
    ("name", "options"),
    [
        *((name, {}) for name in OPTIMIZERS if name != "lbfgs"),
        ("sgd", {"momentum": 0.0}),
        ("sgd", {"nesterov": True}),
    ],
)
def test_an_update_costs_the_same_for_more_parameters(torch_ops, name, options, dtype):
    expected, _ = update(mpidl.create_ops("numpy"), name, 12, dtype, options)
    actual, many = update(torch_ops, name, 12, dtype, options)
    tolerance = 200 * np.finfo(dtype).eps
    np.testing.assert_allclose(actual, expected, tolerance, tolerance)
    _, few = update(torch_ops, name, 4, dtype, options)
    assert many.operators == few.operators and not many.waits
    if dtype == "float32" and name in ("sgd", "adam", "adamw"):
        assert many.operators <= 5


@pytest.mark.ci(on="rocm")
@on_gpus
@pytest.mark.parametrize("name", ["reduce_scatter", "all_gather"])
def test_unequal_blocks_need_one_call(context, xp, name):
    group = collectives.Group(context.comm)
    collective = partial(getattr(collectives, name), comm=group)
    expected = np.arange(7.0) + context.rank
    actual = xp.asarray(expected)
    collective(actual.copy())  # connects
    with mock_torch.counting() as cost:
        block = collective(actual)
    if name == "reduce_scatter":
        np.testing.assert_array_equal(block.get(), collective(expected))
    else:
        collective(expected)
        np.testing.assert_array_equal(actual.get(), expected)
    group.free()
    assert cost.collectives.total() == 1


@on_gpus
@pytest.mark.parametrize("frozen", [0, 24])
def test_stage_3_keeps_no_16_bit_copy_of_the_model(context, shared_path, frozen):
    sections = model("Deep", depth=24, width=192, frozen_layers=frozen)
    sections |= {"sync": STAGE_3 | {"bucket_mib": 0.1}, "train": BFLOAT16}
    start, step = measure(context, shared_path, sections, steps=3)
    copy = 2 * 24 * 192 * 192
    assert step.peak < 0.6 * copy
    assert start.peak < 1.5 * copy or not frozen  # a rank's shard is as large as `copy`


@on_gpus
def test_stage_3_repeats_only_unchanged_casts(context, shared_path):
    sections = model("ChangingCasts") | {"train": BFLOAT16}
    expected, _ = train(context, shared_path / "whole", TORCH, sections, steps=3)
    actual, _ = train(context, shared_path, TORCH, sections | {"sync": STAGE_3}, steps=3)
    assert_same(expected, actual, 1e-6)


@on_gpus
@pytest.mark.parametrize("name", ["Deep", "Stepping"])
def test_a_compiled_module_sends_during_backward(context, shared_path, monkeypatch, name):
    from functorch.compile import make_boxed_func
    from torch._dynamo.backends.common import aot_autograd

    sent = {}  # by backward graph: the number of NCCL calls before its last run

    def compile_backward(graph, inputs):
        def run(*args):
            sent[graph] = mock_torch.collectives.total()
            return graph(*args)

        return make_boxed_func(run)

    backend = aot_autograd(
        fw_compiler=lambda graph, _: make_boxed_func(graph), bw_compiler=compile_backward
    )
    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend=backend))
    torch.compiler.reset()
    sections = {"sync": {"bucket_mib": 3 / 1024}, "data": {"validation": ""}}
    expected, _ = train(context, shared_path / "eager", TORCH, sections | model(name), steps=2)
    actual, _ = train(context, shared_path, TORCH, sections | model(name, compile=True), steps=2)
    assert_same(expected, actual, 1e-6)
    assert len(sent) == len(set(sent.values())) == 3  # one graph for each bucket


@torch.no_grad()
def move_into_one_block(rnn):
    """Do what `flatten_parameters` does with cuDNN."""
    weights = list(rnn.parameters())
    if weights[0].is_cuda:
        block = torch.cat([weight.reshape(-1) for weight in weights])
        for weight, part in zip(weights, block.split([w.numel() for w in weights]), strict=True):
            weight.set_(part.view(weight.shape))


@on_gpus
@with_stage_3
def test_flatten_parameters_costs_nothing(context, shared_path, monkeypatch, sync):
    sections = model("Recurrent") | {"sync": sync}
    _, expected = measure(context, shared_path / "plain", sections)
    monkeypatch.setattr(torch.nn.RNNBase, "flatten_parameters", move_into_one_block)
    _, actual = measure(context, shared_path / "cudnn", sections)
    assert (actual.waits, actual.operators) == (expected.waits, expected.operators)
    assert torch.nn.RNNBase.flatten_parameters is move_into_one_block


@pytest.mark.ci("0", on="rocm")
@on_gpus
@pytest.mark.parametrize("stage", [0, 1, 2, 3])
def test_batch_norm_and_gradients_have_one_order(context, shared_path, monkeypatch, stage):
    sync = STAGE_3 | {"stage": stage} if stage else {"bucket_mib": 0.0005}
    notes = []
    monkeypatch.setattr(logger, "info", notes.append)
    with one_order_of_calls():
        train(context, shared_path, TORCH, model("Branching") | {"sync": sync}, steps=3)
    assert sum("model.synchronized" in note for note in notes) == 1
