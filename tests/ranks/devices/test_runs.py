"""Runs on the PyTorch backend give the results of the NumPy backend.

The device is the emulated GPU if it is installed, and otherwise the CPU.
"""

from pathlib import Path

import numpy as np
import pytest

torch = pytest.importorskip("torch")

import mpidl  # noqa: E402
from mpidl import checkpoint as ckpt  # noqa: E402
from mpidl.errors import BackendError, MpidlError, NumericsError  # noqa: E402
from tests.gpu import mock_torch  # noqa: E402
from tests.ranks.custom_step import runs  # noqa: E402
from tests.ranks.large.runs import STAGE_3, assert_same, make_job  # noqa: E402
from tests.support.devices.runs import FILE, TORCH, model, train  # noqa: E402
from tests.support.raising import raises  # noqa: E402

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.ranks(2),
    pytest.mark.environments("host", "cuda", "rocm"),
]
ADAM = {"name": "adam", "lr": 0.01, "eps": 1e-3}
IGNORING = {"train": f"{FILE}:PartlyLabeled", "shuffle": False}


def compressed(name):
    return {"sync": {"compression": {"name": name}}}


RECIPE = {"recipe": True, "warmup_steps": 2}
WITH_CUPY = pytest.mark.environments("host", "cuda", "rocm", "cupy")
CASES = {
    "sgd": {"optim": {"nesterov": True, "weight_decay": 0.1, "clip_norm": 0.5, "ema": 0.5}},
    "adamw": {"optim": ADAM | {"name": "adamw", "weight_decay": 0.1}},
    "lamb": {"optim": ADAM | {"name": "lamb", "weight_decay": 0.1}},
    "lars": {"optim": {"name": "lars", "weight_decay": 0.1}},
    "lbfgs": {"optim": {"name": "lbfgs", "lr": 0.5}},
    "groups": {"optim": ADAM | {"groups": [{"params": ["*bias"], "lr": 0.02}]}},
    "unused": model("Plain", unused=True) | {"optim": ADAM | {"weight_decay": 0.1}},
    "function": model("make_plain"),
    "class_weights": {"loss": {"name": "cross_entropy", "class_weights": [1.0, 2.0, 0.5]}},
    "weighted_loss": {"loss": {"name": f"{FILE}:weighted_loss"}},
    "paired_loss": {"loss": {"name": f"{FILE}:paired_loss"}},
    "configured": model("Configured") | {"optim": {"clip_norm": 0.5}},
    "step": model("Stepping"),
    "ignored": model("Stepping") | {"data": IGNORING},
    "terms": model("Stepping", terms=True),
    "step_configured": model("SteppingConfigured"),
    "alternating": model("Alternating"),
    "step_zero2": model("Stepping") | {"sync": {"strategy": "zero", "stage": 2}},
    "step_local_sgd": model("Stepping") | {"sync": {"strategy": "local_sgd"}},
    "ring": {"sync": {"algorithm": "ring"}},
    "noise_scale": {"sync": {"noise_scale": True}},
    "zero1": {"sync": {"strategy": "zero", "stage": 1}, "optim": ADAM | {"name": "lamb"}},
    "zero_configured": model("Configured") | {"sync": STAGE_3},
    "zero3": {"sync": STAGE_3},
    **{name: {"sync": {"strategy": name}} for name in ("local_sgd", "gossip", "robust")},
    **{name: compressed(name) for name in ("fp16", "bf16", "int8", "topk", "sign", "powersgd")},
    "sign_recipe": {"sync": {"compression": "sign"} | RECIPE},
    "gossip_recipe": {"sync": {"strategy": "gossip"} | RECIPE, "optim": ADAM},
    "privacy": {"privacy": {"noise": 1.0, "clip": 1.0, "seed": 1}},
    "augment": {"augment": {"flip": {}, "crop": {"padding": 1}, "mixup": {}}},
}


@pytest.fixture
def folder(context, tmp_path):
    return context.bcast_object(tmp_path, Path)


@pytest.mark.ci("sgd", "step_configured")
@pytest.mark.slow
@pytest.mark.ci("sgd", "step_configured", on="rocm")
@pytest.mark.parametrize(
    "case", [pytest.param(c, marks=WITH_CUPY if c == "topk" else ()) for c in CASES]
)
def test_equals_numpy(context, folder, case):
    expected, wanted = train(context, folder / "numpy", "numpy", CASES[case])
    actual, got = train(context, folder / "torch", TORCH, CASES[case])
    assert_same(expected, actual, 1e-3 if case in ("fp16", "bf16", "int8", "powersgd") else 2e-5)
    assert len(got.steps) == len(wanted.steps)
    for first, second in zip(wanted.steps, got.steps, strict=True):
        assert (second.loss, second.lr) == pytest.approx((first.loss, first.lr), rel=1e-3)
        assert second.metrics == pytest.approx(first.metrics, rel=1e-4)
    assert got.evaluations[-1].loss == pytest.approx(wanted.evaluations[-1].loss, rel=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize("case", ["unused", "step_configured"])
def test_resumes_on_the_other_backend(context, folder, case):
    expected, _ = train(context, folder / "whole", "numpy", CASES[case])
    for steps, backend in (2, TORCH), (4, "numpy"), (0, TORCH):
        actual, _ = train(context, folder, backend, CASES[case], steps=steps, resume=steps != 2)
    assert_same(expected, actual, 2e-5)
    devices = [origin.environment["device"] for origin in ckpt.read_checkpoint(actual).meta.origins]
    assert ["PyTorch" in device for device in devices] == [True, False, True]


@pytest.mark.slow
def test_predicts(context, folder):
    path, _ = train(context, folder, TORCH, {})
    outputs = []
    for backend in "numpy", TORCH:
        predictor = mpidl.Predictor(path, context, backend=backend)
        assert predictor.ops.name == backend.removesuffix("-cpu")
        x = np.random.default_rng(0).random((5, *predictor.spec.features[0].shape), np.float32)
        outputs.append(predictor.outputs({predictor.spec.features[0].name: x}))
    np.testing.assert_allclose(*outputs, rtol=1e-5, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("overlap", [False, True])
def test_a_parameter_server_learns(context, folder, overlap):
    sync = {"strategy": "parameter_server", "overlap": overlap}
    sections = {"sync": sync, "train": {"epochs": 6}}
    evaluations = train(context, folder, TORCH, sections)[1].evaluations
    assert evaluations[-1].loss < 0.8 * evaluations[0].loss


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["hogwild", "async_gossip", "one_sided_server"])
def test_asynchronous_strategies_learn_and_resume(context, folder, strategy):
    sections = {"sync": {"strategy": strategy}, "train": {"epochs": 3}}
    first = train(context, folder, TORCH, sections)[1].evaluations
    sections["train"] = {"epochs": 6}
    last = train(context, folder, TORCH, sections, resume=True)[1].evaluations
    assert last[0].loss < first[0].loss and last[-1].loss < 0.8 * first[0].loss


@pytest.mark.slow
@pytest.mark.parametrize("teacher", ["mlp", "cnn", f"{FILE}:Plain"], ids=["mlp", "cnn", "module"])
def test_distillation(context, folder, teacher):
    train(context, folder / "teacher", "numpy", {"model": {"name": teacher}})
    sections = {"task": {"distill": {"run": str(folder / "teacher")}}}
    paths = [train(context, folder / name, name, sections)[0] for name in ("numpy", TORCH)]
    assert_same(*paths, 2e-5)


STEPS = {
    "terms": ("Forces", {}),
    "gathers": ("Chained", {}),
    "metrics": ("Metrics", {"task": {"best": "error"}}),
    "state": ("Stateful", {}),
    "norm": ("Normalized", {"train": {"micro_batches": 1}}),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", STEPS)
def test_custom_step_resumes(context, folder, case):
    module, sections = STEPS[case]
    sections = {"train": {"micro_batches": 4}} | sections
    runs.write_data(context, folder)
    expected = runs.Run(context, folder, module, "numpy", backend={"name": "numpy"}, **sections)
    sections["backend"] = {"name": TORCH}
    runs.Run(context, folder, module, **sections | {"train": sections["train"] | {"max_steps": 2}})
    actual = runs.Run(context, folder, module, resume=True, **sections)
    assert all(p.is_cuda == bool(mock_torch.mode) for p in actual.layer.module.parameters())
    assert_same(Path(expected.result.checkpoint), Path(actual.result.checkpoint), 1e-5)
    for name, value in expected.evaluations[-1].items():
        assert actual.evaluations[-1][name] == pytest.approx(value, rel=1e-4), name


@pytest.mark.slow
@pytest.mark.parametrize("name", ["Idioms", "Forces", "Normalized", "Contrastive"])
def test_zero_stage_3(context, folder, name):
    train = {"epochs": 1, "seed": 3, "micro_batches": 1 if name == "Normalized" else 4}
    cpu = make_job(context, folder, name, train=train, backend={"name": "numpy"})
    expected = cpu.train("cpu")
    gpu = make_job(context, folder, name, train=train, sync=STAGE_3, backend={"name": TORCH})
    gpu.train("gpu", steps=2)
    actual = gpu.train("gpu", resume=True)
    assert_same(expected, actual, 1e-4 if name == "Normalized" else 1e-5)  # it amplifies rounding
    np.testing.assert_allclose(*(job.history.evaluations[-1].loss for job in (cpu, gpu)), rtol=1e-5)
    assert gpu.trainer.parts.model.parameters.on_demand


@pytest.mark.ci("nan")
@pytest.mark.slow
@pytest.mark.ci("nan", on="rocm")
@pytest.mark.parametrize(
    ("fault", "kind", "word"),
    [
        ("nan", NumericsError, "ratio"),
        ("raises", MpidlError, "species"),
        ("type", MpidlError, "str"),
    ],
    ids=["nan", "raises", "type"],
)
def test_late_errors_reach_all_ranks(context, folder, fault, kind, word):
    runs.write_data(context, folder)
    with raises(kind, match=word):
        runs.Run(context, folder, "Broken", model={"fault": fault}, backend={"name": TORCH})
    path = ckpt.list_checkpoints(folder / "run" / "checkpoints")[0]
    assert ckpt.read_checkpoint(path).meta.step == runs.STEPS


@pytest.mark.ci
@pytest.mark.ci(on="rocm")
@pytest.mark.skipif(not mock_torch.mode, reason="needs the emulated device")
@pytest.mark.parametrize("place", ["step", "optimizer"])
def test_out_of_memory_on_one_rank(context, folder, place):
    mock_torch.lib.emu_limit(mock_torch.figures()["used"] + (1 << 28))
    try:
        with raises(MpidlError, match="GPU memory") as caught:
            train(context, folder, TORCH, model("Large", place=place))
    finally:
        mock_torch.lib.emu_limit(1 << 40)
    assert caught.value.agreed and "sync.strategy" in caught.value.remedy
    assert ckpt.read_checkpoint(ckpt.list_checkpoints(folder / "checkpoints")[0]).meta.step == 3


@pytest.mark.ci
@pytest.mark.ci(on="rocm")
@WITH_CUPY
@pytest.mark.skipif(bool(mock_torch.mode), reason="needs a PyTorch without GPUs")
@pytest.mark.parametrize("backend", ["torch", "cupy"])
def test_a_module_requires_a_gpu_of_pytorch(context, folder, backend):
    if torch.cuda.is_available():
        pytest.skip("this machine has a GPU")
    with raises(BackendError, setting="backend.name", match="PyTorch") as caught:
        train(context, folder, backend, {})
    assert caught.value.agreed


@pytest.mark.ci
@pytest.mark.ci(on="rocm")
@pytest.mark.skipif(not mock_torch.mode, reason="needs the emulated device")
def test_each_rank_has_its_own_gpu(context, folder):
    train(context, folder, TORCH, {}, steps=1)
    assert context.allgather_object(torch.cuda.current_device(), int) == [*range(context.size)]


@pytest.mark.ci
@pytest.mark.ci(on="rocm")
@pytest.mark.skipif(not mock_torch.mode, reason="needs the emulated device")
@pytest.mark.parametrize("sync", [{}, STAGE_3], ids=["allreduce", "zero3"])
def test_the_dry_run_uses_the_gpu(context, folder, sync):
    history = train(context, folder, TORCH, model("GpuOnly") | {"sync": sync}, steps=2)[1]
    assert len(history.steps) == 2


@pytest.mark.ci
@pytest.mark.ci(on="rocm")
@WITH_CUPY
@pytest.mark.skipif(mock_torch.mode != "cupy", reason="needs the emulated device with CuPy")
def test_a_built_in_model_with_a_pytorch_loss_keeps_cupy(context, folder):
    sections = CASES["weighted_loss"] | {"model": {"name": "mlp"}}
    paths = [train(context, folder / name, name, sections)[0] for name in ("numpy", "cupy")]
    assert_same(*paths, 2e-5)


@pytest.mark.slow
def test_a_late_optimizer_error_reaches_all_ranks(context, folder):
    with raises(MpidlError, match="such group"):
        train(context, folder, TORCH, model("Failing"))
    assert ckpt.read_checkpoint(ckpt.list_checkpoints(folder / "checkpoints")[0]).meta.step == 3
