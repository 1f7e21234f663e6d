"""The choice of `train.micro_batches`, the trial of last batches, and failing evaluations."""

import json
from contextlib import nullcontext

import numpy as np
import pytest

from mpidl.errors import MpidlError

pytest.importorskip("torch")

from mpidl import checkpoint as ckpt
from mpidl.config import build_config
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import source_from_arrays
from mpidl.errors import MpidlError
from tests.ranks.optimization import fragile
from tests.ranks.optimization.runs import STEPS, Job
from tests.support.raising import raises

pytestmark = [pytest.mark.mpi, pytest.mark.environments("host", "cuda", "rocm"), pytest.mark.slow]


def make_job(context, folder, module, micro_batches=None, **options):
    job = Job(context, folder)
    job.tree["model"] = {"name": f"{fragile.__file__}:{module}", **options}
    job.tree["train"] = {"epochs": 2, "global_batch": 8}
    if micro_batches:
        job.tree["train"]["micro_batches"] = micro_batches
    if module != "Net":
        job.tree["data"] = {key: job.tree["data"][key] for key in ("train", "validation")}
        del job.tree["task"]
    return job


def assert_same_bits(first, second):
    first, second = ckpt.read_checkpoint(first).buffers, ckpt.read_checkpoint(second).buffers
    np.testing.assert_equal(dict(first), dict(second))


@pytest.mark.core
def test_an_unset_value_stays_unset():
    config = build_config({"data": {"train": "data"}}, "test")
    assert config.train.micro_batches is None
    assert not build_config(config.to_tree(), "test").train.sets_micro_batches
    explicit = build_config({"data": {"train": "data"}, "train": {"micro_batches": 4}}, "test")
    assert build_config(explicit.to_tree(), "test").train.sets_micro_batches


@pytest.mark.ci("counter-Step")
@pytest.mark.parametrize("module", ["Net", "Step"])
@pytest.mark.parametrize("kind", ["plain", "record", "norm", "spectral", "counter"])
@pytest.mark.host_only
def test_default_equals_the_explicit_value(context, shared_path, module, kind):
    job = make_job(context, shared_path, module, kind=kind)
    last = job.train(steps=3)
    assert job.trainer.config.train.micro_batches == 1
    stored = json.loads((shared_path / "run" / "config.json").read_text())
    assert stored["train"]["micro_batches"] == 1
    explicit = make_job(context, shared_path, module, 1, kind=kind)
    assert_same_bits(last, explicit.train("explicit", steps=3))


def test_pipeline_keeps_four(context, shared_path):
    job = make_job(context, shared_path, "Net")
    x = np.zeros((8, 8, 8, 1), np.float32)
    source, data = source_from_arrays({"x": x, "y": np.arange(8) % 2}, "images"), shared_path / "x"
    write_dataset(source, data, WriteOptions(1), context, lambda count: None)
    job.tree = {"data": {"train": str(data)}, "model": {"name": "resnet", "size": "tiny"}}
    for name, stages, count in ("whole", 1, 1), ("pipeline", 2, 4):
        job.tree |= {"train": {"global_batch": 8}, "parallel": {"pipeline": stages}}
        job.train(name)
        assert job.trainer.config.train.micro_batches == count


def test_resumed_run_keeps_its_value(context, shared_path):
    job = make_job(context, shared_path, "Net", 4, kind="counter")
    expected = job.train("whole")
    job.train(steps=4)
    unset = make_job(context, shared_path, "Net", kind="counter")
    assert_same_bits(unset.train(resume=True), expected)
    assert unset.trainer.config.train.micro_batches == 4


@pytest.mark.ci("Step")
@pytest.mark.parametrize("module", ["Net", "Step"])
def test_falls_back_to_four_without_memory(context, shared_path, module):
    job = make_job(context, shared_path, module, kind="large")
    last = job.train(steps=3)
    assert job.trainer.config.train.micro_batches == 4
    assert_same_bits(
        last, make_job(context, shared_path, module, 4, kind="large").train("4", steps=3)
    )


def test_batch_norm_is_not_split_for_lack_of_memory(context, shared_path):
    with pytest.raises(MpidlError, match="batch norm"):
        make_job(context, shared_path, "Net", kind="large norm").train(steps=1)


@pytest.mark.core("norm-5-Step")
@pytest.mark.ranks(1, 2)
@pytest.mark.parametrize("module", ["Net", "Step"])
@pytest.mark.parametrize(("kind", "batch"), [("norm", 5), ("squeeze", 5)])
def test_last_batch_of_one_sample_fails_before_training(
    context, shared_path, monkeypatch, module, kind, batch
):
    monkeypatch.setattr("mpidl.data.loading.sampler.SMALLEST_BATCH", batch)
    job = make_job(context, shared_path, module, 1, kind=kind)
    job.tree["train"]["global_batch"] = batch
    with raises(MpidlError) as failure:
        job.train()
    assert not job.history.steps
    assert ("data.drop_last" in failure.value.remedy) == (kind == "norm")


@pytest.mark.ranks(1, 2)
@pytest.mark.parametrize("sync", [{}, {"strategy": "zero"}], ids=["allreduce", "zero"])
@pytest.mark.parametrize("module", ["Net", "Step"])
def test_trials_leave_no_trace(context, shared_path, monkeypatch, module, sync):
    job = make_job(context, shared_path, module, kind="restless")
    job.tree |= {"sync": sync, "checkpoint": {"ignore": ["shifts"]}}
    tried = job.train()
    monkeypatch.setattr("mpidl.train.trial_batches._can_try", lambda parts: False)
    assert_same_bits(tried, job.train("untried"))


@pytest.mark.ci("zero")
@pytest.mark.parametrize("sync", [{}, {"strategy": "zero"}], ids=["allreduce", "zero"])
def test_resume_repeats_a_failed_evaluation(context, shared_path, sync):
    jobs = [make_job(context, shared_path, "Validated", 4, fails=f) for f in (True, False, False)]
    for job in jobs:
        job.tree |= {"sync": sync, "optim": {"ema": 0.5}}
    failing, resumed, unbroken = jobs
    with raises(MpidlError, match="late"):
        failing.train()
    assert_same_bits(resumed.train(resume=True), unbroken.train("unbroken"))
    assert len(failing.history.steps) == 2 * STEPS and not resumed.history.steps
    assert resumed.history.evaluations == unbroken.history.evaluations[1:]


@pytest.mark.ci
@pytest.mark.environments("host")
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_module_whose_only_batch_norm_is_scripted_is_rejected(context, shared_path):
    with pytest.raises(MpidlError, match="TorchScript") if context.size > 1 else nullcontext():
        train = {"micro_batches": 1, "per_rank_state": True}
        Job(context, shared_path, "Scripted", train=train).train(steps=1)
