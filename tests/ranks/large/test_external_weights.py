"""Frozen parameters outside the flat buffers, and modules that are constructed once."""

import os

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from mpidl import checkpoint as ckpt  # noqa: E402
from mpidl.adapter.device import PROCESSORS  # noqa: E402
from mpidl.adapter.tracking import factory  # noqa: E402
from mpidl.assembly.frozen import read_external  # noqa: E402
from mpidl.base.usercode.construction import constructing  # noqa: E402
from mpidl.errors import CheckpointError  # noqa: E402
from mpidl.inference.predict import Predictor  # noqa: E402
from tests.ranks.large import frozen_models as models  # noqa: E402
from tests.ranks.large.runs import assert_same  # noqa: E402
from tests.ranks.optimization.runs import batches  # noqa: E402
from tests.support.raising import raises  # noqa: E402
from tests.support.training.external_weights import SYNC, make_job  # noqa: E402

pytestmark = [pytest.mark.mpi, pytest.mark.environments("host", "cuda", "rocm"), pytest.mark.slow]


def train_conservatively(job, *args, **options):
    """Train as the releases up to 0.4.0 did: in float32, and with several constructions."""
    with constructing(conservative=True):
        return job.train(*args, **options)


def external_of(job):
    return job.trainer.parts.model.parameters.external


def state_dict(path, context):
    model = Predictor(path, context.alone()).model
    model.layers[0].refresh()
    return {name: tensor.cpu() for name, tensor in model.layers[0].module.state_dict().items()}


@pytest.mark.ci("LoraStep-zero3")
@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("sync", SYNC)
@pytest.mark.parametrize("name", ["Lora", "LoraStep"])
def test_base_keeps_its_dtype_and_trains_as_in_pytorch(context, shared_path, name, sync):
    job = make_job(context, shared_path, name, sync, {"epochs": 1})
    last = job.train()
    with PROCESSORS.seeded(0, exact=True):
        module = models.Lora()
    optimizer = torch.optim.Adam(module.parameters(), 0.01, eps=1e-3)
    for _, x, y in list(batches())[:4]:
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(module(x), y).backward()
        optimizer.step()
    # A difference in the last bit of float32 can change the rounding to bfloat16.
    expected = dict(module.state_dict())
    torch.testing.assert_close(state_dict(last, context), expected, atol=1e-3, rtol=0)
    assert len(external_of(job).sharded) == (5 if sync == "zero3" else 0)
    assert ckpt.read_checkpoint(last).buffers["state"].size < models.WIDTH**2


@pytest.mark.ci("bfloat16-zero3")
@pytest.mark.parametrize(
    ("dtype", "sync"), [("bfloat16", "allreduce"), ("bfloat16", "zero3"), ("float32", "zero3")]
)
def test_resume_takes_the_base_from_the_run(context, shared_path, monkeypatch, dtype, sync):
    job = make_job(context, shared_path, "LoraStep", sync, {"epochs": 1}, dtype=dtype)
    expected, cut = job.train(), job.train("cut", steps=2)
    (path,) = cut.parent.glob("frozen-*.h5")
    written, convert = path.stat().st_ino, factory.ModuleFactory._convert

    def spoil_base(self, module):
        module.base[0].weight.data.zero_()
        convert(self, module)

    monkeypatch.setattr(factory.ModuleFactory, "_convert", spoil_base)
    assert_same(expected, job.train("cut", resume=True))
    assert [file.stat().st_ino for file in cut.parent.glob("frozen-*.h5")] == [written]


@pytest.mark.ranks(3)
@pytest.mark.parametrize("dtype", ["bfloat16", "float32"])
def test_resume_on_another_rank_count(context, shared_path, dtype):
    job = make_job(context, shared_path, "LoraStep", "zero3", {"epochs": 2}, dtype=dtype)
    expected = state_dict(job.train(), context)
    job.train("cut", steps=2)
    context.on_root(lambda: job.train("cut", steps=5, resume=True, context=context.alone()), "")
    actual = state_dict(job.train("cut", resume=True), context)
    torch.testing.assert_close(actual, expected, atol=1e-3, rtol=0)


@pytest.mark.parametrize(
    ("name", "use", "dtype", "sync"),
    [
        ("Lora", "float32", "bfloat16", "allreduce"),
        ("Lora", "float32", "float16", "zero3"),
        ("LoraStep", "float32", "bfloat16", "allreduce"),
        ("LoraStep", "float32", "bfloat16", "zero3"),
        ("LoraStep", "write", "float32", "zero3"),
        ("LoraStep", "unfreeze", "float32", "zero3"),
    ],
)
def test_module_that_needs_a_float32_base_gets_it(context, shared_path, name, use, dtype, sync):
    job = make_job(context, shared_path, name, sync, {"epochs": 2}, use=use, dtype=dtype)
    expected = state_dict(train_conservatively(job, "former"), context)
    torch.testing.assert_close(state_dict(job.train(), context), expected, atol=1e-6, rtol=0)


@pytest.mark.parametrize("sync", SYNC)
@pytest.mark.parametrize("use", ["write", "unfreeze"])
def test_late_change_of_a_16_bit_base_is_kept(context, shared_path, use, sync):
    options = {"use": use, "buffers": use == "write"}
    job = make_job(context, shared_path, "LoraStep", sync, {"epochs": 2}, **options)
    before = state_dict(job.train(steps=4), context)["base.1.weight"]
    after = state_dict(job.train(resume=True), context)["base.1.weight"]
    assert (before.dtype, after.dtype) == (torch.bfloat16, torch.float32)
    assert not torch.equal(after[0], before[0].float())
    assert torch.equal(after[1], before[1].float()) == (use == "write")
    assert job.result.steps == 8 and external_of(job) is None


@pytest.mark.parametrize("sync", SYNC)
def test_checkpoint_with_a_float32_base_resumes_exactly(context, shared_path, sync):
    job = make_job(context, shared_path, "LoraStep", sync, {"epochs": 1}, buffers=sync == "zero3")
    expected = train_conservatively(job)
    train_conservatively(job, "cut", steps=2)
    assert_same(expected, job.train("cut", resume=True))


@pytest.mark.parametrize("sync", SYNC)
def test_model_weights_replace_the_base(context, shared_path, sync):
    start = make_job(context, shared_path, "Lora", train={"seed": 5}).train("start", steps=1)
    last = make_job(context, shared_path, "Lora", sync, weights=str(start)).train(steps=1)
    expected, actual = (read_external(ckpt.read_checkpoint(path)) for path in (start, last))
    assert len(expected) == 5
    np.testing.assert_equal(actual, expected)


def test_missing_base_is_named(context, shared_path):
    job = make_job(context, shared_path, "LoraStep")
    (path,) = job.train(steps=1).parent.glob("frozen-*.h5")
    context.comm.Barrier()
    context.on_root(path.unlink, "deleting the file")
    with raises(CheckpointError, match=path.name):
        job.train(resume=True)


@pytest.fixture
def constructions(monkeypatch):
    """Treat every module as large, and return a function that reads and resets the counter."""
    monkeypatch.setattr(factory, "LARGE", 0)
    monkeypatch.setenv(models.COUNTER, "0")

    def take():
        count, os.environ[models.COUNTER] = int(os.environ[models.COUNTER]), "0"
        return count

    return take


@pytest.mark.ci("lora_step-allreduce")
@pytest.mark.parametrize("sync", SYNC)
@pytest.mark.parametrize("name", ["Lora", "LoraStep", "lora", "lora_step"])
def test_large_module_is_constructed_once(context, shared_path, constructions, name, sync):
    job = make_job(context, shared_path, name, sync, {"epochs": 1, "seed": 3}, dtype="float32")
    del job.tree["train"]["micro_batches"]  # which adds test passes
    expected = state_dict(train_conservatively(job, "former"), context)
    constructions()
    job.train(steps=2)
    assert constructions() == 1
    last = job.train(resume=True)
    assert constructions() == 1
    torch.testing.assert_close(state_dict(last, context), expected, atol=1e-6, rtol=0)
    assert constructions() == 1


@pytest.mark.ci("iterator")
@pytest.mark.parametrize("use", ["hook", "iterator"])
def test_module_that_cannot_be_restored_is_constructed_again(
    context, shared_path, constructions, use
):
    job = make_job(context, shared_path, "Lora", train={"epochs": 1}, dtype="float32", use=use)
    job.tree["checkpoint"] = {"ignore": ["factors"] * (use == "iterator")}
    assert_same(train_conservatively(job, "former"), job.train())


@pytest.mark.parametrize("is_alone", [False, True])
def test_unseeded_constant_of_a_large_module_is_kept(context, shared_path, constructions, is_alone):
    job = make_job(context, shared_path, "Lora", use="unseeded")

    def train(**options):
        job.train(**options)
        return float(job.trainer.parts.model.layers[0].module.offset.sum())

    if is_alone:
        first = context.on_root(lambda: train(steps=1, context=context.alone()), "training", float)
    else:
        first = context.bcast_object(train(steps=1), float)
    assert train(steps=2, resume=True) == first
    module = Predictor(shared_path / "run", context).model.layers[0].module
    assert float(module.offset.sum()) == first


@pytest.mark.peer
def test_transformers_model_is_constructed_once(context, shared_path, constructions):
    pytest.importorskip("peft")
    job = make_job(context, shared_path, "LoraStep", "zero3", use="peft")
    job.train(steps=1)
    assert constructions() == 1


@pytest.mark.parametrize(
    ("name", "dtype", "sync"),
    [
        ("LoraStep", "bfloat16", "allreduce"),
        ("Lora", "bfloat16", "zero3"),
        ("LoraStep", "float32", "zero3"),
    ],
)
def test_model_frozen_equals_freezing_in_the_constructor(context, shared_path, name, dtype, sync):
    arguments = context, shared_path, name, sync, {"epochs": 1}
    expected = make_job(*arguments, dtype=dtype).train("constructor")
    job = make_job(*arguments, dtype=dtype, use="trainable", frozen=["base"])
    job.train("cut", steps=2)
    last = job.train("cut", resume=True)
    assert external_of(job)
    assert_same(expected, last)
    torch.testing.assert_close(state_dict(last, context), state_dict(expected, context))
    # Earlier releases stored these parameters in the flat buffers.
    train_conservatively(job, "old", steps=2)
    assert_same(train_conservatively(job, "whole"), job.train("old", resume=True))
    job.train("moved", steps=2)
    moved = state_dict(train_conservatively(job, "moved", resume=True), context)
    torch.testing.assert_close(
        moved, state_dict(last, context), atol=0.02, rtol=0, check_dtype=False
    )


@pytest.mark.ranks(1)
def test_the_dry_run_of_a_large_module_does_not_copy_model_frozen():
    from mpidl.adapter.tracking.blueprint import ModuleBlueprint
    from mpidl.base.usercode.construction import constructing

    def make():
        return torch.nn.ModuleDict({"base": torch.nn.Linear(3, 3), "head": torch.nn.Linear(3, 1)})

    with constructing(trains=True, frozen=["base"]):
        blueprint = ModuleBlueprint(make, "net", None)
    blueprint.is_reused = True
    before = {name: layer.weight.data_ptr() for name, layer in blueprint.module.items()}
    with blueprint.disposable() as module:
        assert module.base.weight.data_ptr() == before["base"]
        assert module.head.weight.data_ptr() != before["head"]
