"""Precision settings, `mpidl check` and `mpidl doctor --gpu` on the emulated GPU."""

import gc
from contextlib import closing

import pytest

from tests.gpu import mock_torch

pytest.importorskip("torch")

from mpidl.check import device
from mpidl.check.findings import format_table
from mpidl.check.job import check_job
from mpidl.config import build_config
from mpidl.train.trainer import Trainer
from tests.ranks.devices import run_code
from tests.ranks.large.runs import STAGE_3, assert_same, make_job

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.skipif(not mock_torch.mode, reason="needs the emulated device"),
    pytest.mark.environments("host", "cuda", "rocm"),
    pytest.mark.ci,
]


def configure(folder, model, **sections):
    data = f"{run_code.__file__}:Classes"
    tree = {
        "data": {"train": data, "validation": data, "workers": 0, "trust_held_out": True},
        "model": {"name": f"{run_code.__file__}:{model}"},
        "train": {"epochs": 1, "global_batch": 8, "output": str(folder / "run")},
    }
    return build_config(tree | sections, "test")


def train(config, context):
    with closing(Trainer(config, context, observers=[])) as trainer:
        trainer.prepare()
        trainer.run()
    return trainer.parts.model.layers[0].module


@pytest.mark.ci("benchmark", "tf32", on="rocm")
@pytest.mark.parametrize(
    ("backend", "flags"),
    [
        ({}, (False, True, False, False)),
        ({"tf32": False, "cudnn_benchmark": True}, (False, False, True, False)),
        ({"tf32": True, "deterministic": True}, (True, True, False, True)),
    ],
    ids=["default", "benchmark", "tf32"],
)
def test_settings_reach_the_module(context, shared_path, backend, flags):
    assert train(configure(shared_path, "ReadingFlags", backend=backend), context).flags == flags


@pytest.mark.ci(on="rocm")
def test_parameters_that_are_created_on_the_gpu_follow_the_seed(context, shared_path):
    first, second = (train(configure(shared_path / name, "CreatedOnGpu"), context) for name in "ab")
    assert first[1].weight.tolist() == second[1].weight.tolist()


@pytest.mark.slow("bfloat16", on="cuda")
@pytest.mark.ci("float16", on="rocm")
@pytest.mark.parametrize("precision", ["bfloat16", "float16"])
def test_16_bits_with_every_zero_stage(context, shared_path, precision):
    def run(stage, precision):
        sync = STAGE_3 | {"stage": stage} if stage else {}
        train = {"epochs": 2, "micro_batches": 1, "precision": precision}
        job = make_job(context, shared_path, "Stack", train=train, sync=sync)
        return job.train(f"{precision}-{stage}")

    expected = run(0, precision)
    for stage in 1, 2, 3:
        assert_same(expected, run(stage, precision), 1e-5)
    with pytest.raises(AssertionError):
        assert_same(expected, run(0, "float32"), 1e-5)


@pytest.mark.parametrize(
    ("model", "optimizer"), [("Wide", "sgd"), ("Wide", "adam"), ("Tall", "sgd")]
)
def test_check_needs_little_more_memory_than_the_job(context, shared_path, model, optimizer):
    config = configure(shared_path, model, optim={"name": optimizer})
    gc.collect()
    with mock_torch.counting() as job:
        train(config, context)
    gc.collect()
    with mock_torch.counting() as check:
        report = check_job(config, context, steps=2)
    ratio = max(context.allgather_object(check.peak / job.peak, float))
    print(f"mpidl check takes {ratio:.2f} times the memory of the job")
    assert report.has_passed, format_table(report.rows)
    assert ratio <= 1.5


@pytest.mark.slow("counts", on="cuda")
@pytest.mark.parametrize(
    ("model", "precision", "optim"),
    [
        ("Stepping", "float32", {}),
        ("Stepping", "float32", {"name": "lars", "clip_norm": 0.1}),
        ("Plain", "float32", {"clip_norm": 0.1}),
        ("Plain", "float16", {}),
    ],
    ids=["counts", "norms", "clipped", "loss_scale"],
)
def test_check_scales_gradients_like_the_optimizer(context, shared_path, model, precision, optim):
    train = {"epochs": 1, "global_batch": 8, "precision": precision, "output": str(shared_path)}
    report = check_job(configure(shared_path, model, optim=optim, train=train), context, steps=2)
    assert report.has_passed, format_table(report.rows)


def test_doctor_checks_a_module(context, shared_path, monkeypatch):
    monkeypatch.chdir(shared_path)
    monkeypatch.setattr(device, "VARIANTS", {"ZeRO 3": device.VARIANTS["ZeRO 3"]})
    findings = device.examine_device(context)
    assert {finding.state for finding in findings} == {"ok"}
    text = " ".join(finding.value for finding in findings)
    assert all(term in text for term in ("cuda:1", "CCL over", "plain PyTorch", "resume"))
    assert not list(shared_path.iterdir())
