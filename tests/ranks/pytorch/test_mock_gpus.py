"""Custom steps, custom datasets and ZeRO stage 3 give the CPU's results on mock GPUs."""

from contextlib import contextmanager, nullcontext
from pathlib import Path

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from mpidl import checkpoint as ckpt  # noqa: E402
from tests import custom_runs  # noqa: E402
from tests.ranks.custom_step import runs  # noqa: E402
from tests.ranks.gpus import fresh_gpus  # noqa: E402
from tests.ranks.large.runs import STAGE_3, assert_same, make_job  # noqa: E402
from tests.standin.placement import placing_tensors  # noqa: E402

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(1, 2)]
GPU = {"backend": {"name": "cupy"}}
SPLIT = {"train": {"micro_batches": 4}}  # the default differs between CPUs and GPUs
NOISY = f"{custom_runs.FILE}:Noisy"
STEPS = {
    "terms": ("Forces", {}),
    "gathers": ("Chained", {}),
    "metrics": ("Metrics", {"task": {"best": "error"}}),
    "state": ("Stateful", {}),
    "norm": ("Normalized", {"train": {"micro_batches": 1}}),
    "zero2": ("Weighted", {"sync": {"strategy": "zero", "stage": 2}}),
}
DATASETS = {
    "step": {"model": "Normalized", "data": {"validation": NOISY}, "train": {"micro_batches": 1}},
    "zero": {"data": {"validation": NOISY}, "sync": STAGE_3},
    "module": {"dataset": "Images", "model": "Convolution"},
    "built-in": {"dataset": "Images", "model": "mlp"},
}


@pytest.fixture
def folder(context, tmp_path):
    return context.bcast_object(tmp_path, Path)


@contextmanager
def gpus(*, places_tensors=True):
    with fresh_gpus("devices=8,seed=7"), placing_tensors() if places_tensors else nullcontext():
        yield


@pytest.mark.quick("gathers")
@pytest.mark.parametrize("case", STEPS)
def test_custom_step(context, folder, case):
    module, sections = STEPS[case]
    sections = SPLIT | sections
    runs.write_data(context, folder)
    expected = runs.Run(context, folder, module, "cpu", **sections)
    first = sections | {"train": sections.get("train", {}) | {"max_steps": 2}}
    with gpus():
        runs.Run(context, folder, module, "gpu", **first, **GPU)
        actual = runs.Run(context, folder, module, "gpu", resume=True, **sections, **GPU)
        assert all(tensor.is_cuda for tensor in actual.layer.module.parameters())
    assert_same(Path(expected.result.checkpoint), Path(actual.result.checkpoint), 1e-5)
    for name, value in expected.evaluations[-1].items():
        assert actual.evaluations[-1][name] == pytest.approx(value, rel=1e-4), name


@pytest.mark.quick("step")
@pytest.mark.parametrize("case", DATASETS)
def test_custom_dataset(context, folder, case):
    def train(name, **sections):
        tree = custom_runs.settings(folder / name, **SPLIT | DATASETS[case], **sections)
        loss = custom_runs.train(tree, context)[1]
        return ckpt.list_checkpoints(folder / name / "checkpoints")[0], loss

    expected, expected_loss = train("cpu")
    with gpus():
        actual, loss = train("gpu", **GPU)
    assert_same(expected, actual, 1e-5)
    np.testing.assert_allclose(loss, expected_loss, rtol=1e-4)


@pytest.mark.quick("Forces")
@pytest.mark.parametrize("name", ["Idioms", "Forces", "Normalized", "Contrastive"])
def test_zero_stage_3(context, folder, name):
    train = {"epochs": 1, "seed": 3, "micro_batches": 1 if name == "Normalized" else 4}
    cpu = make_job(context, folder, name, train=train)
    expected = cpu.train("cpu")
    # Activation checkpointing calls `torch.cuda` for tensors that report a GPU.
    with gpus(places_tensors=name != "Idioms"):
        gpu = make_job(context, folder, name, train=train, sync=STAGE_3, **GPU)
        gpu.train("gpu", steps=2)
        actual = gpu.train("gpu", resume=True)
    assert_same(expected, actual, 1e-4 if name == "Normalized" else 1e-5)  # it amplifies rounding
    np.testing.assert_allclose(*(job.history.evaluations[-1].loss for job in (cpu, gpu)), rtol=1e-5)
    assert gpu.trainer.parts.model.parameters.on_demand == (context.size > 1)


def test_gpus_use_one_micro_batch_by_default(context, folder):
    def train(name, **sections):
        tree = custom_runs.settings(folder / name, **DATASETS["built-in"], **GPU, **sections)
        custom_runs.train(tree, context)
        return ckpt.list_checkpoints(folder / name / "checkpoints")[0]

    with gpus():
        default, explicit = train("default"), train("explicit", train={"micro_batches": 1})
    assert ckpt.read_checkpoint(default).meta.config["train"]["micro_batches"] == 1
    assert_same(default, explicit, 0)


def test_the_mock_rejects_what_cuda_tensors_do_not_support():
    with placing_tensors():
        host = torch.ones(2)
        gpu = 2 * host.to("cuda")
        with pytest.raises(RuntimeError, match="one device"):
            gpu.add(host)
        with pytest.raises(TypeError, match="NumPy"):
            gpu.numpy()
        assert (gpu.cpu() + host).tolist() == [3, 3]
