"""Settings and return forms of optimizers, and their use in one process and on the mock GPU."""

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from safetensors.torch import load_file  # noqa: E402
from torch.optim import lr_scheduler as lrs  # noqa: E402

import mpidl  # noqa: E402
from mpidl import checkpoint as ckpt  # noqa: E402
from mpidl.adapter.optim import read_optimizers  # noqa: E402
from mpidl.cli.main import main  # noqa: E402
from mpidl.config import build_config  # noqa: E402
from mpidl.errors import ConfigError  # noqa: E402
from mpidl.optim import LossScaler  # noqa: E402
from tests.ranks.optimization import models  # noqa: E402
from tests.ranks.optimization.runs import Job, X, Y  # noqa: E402
from tests.support.raising import raises  # noqa: E402


@pytest.mark.parametrize(
    ("sections", "setting"),
    [
        ({"optim": {"groups": [{"lr": 0.1}]}}, "optim.groups.params"),
        ({"optim": {"groups": [{"params": "a", "beta1": 0.1}]}}, "optim.groups.beta1"),
        ({"optim": {"groups": [{"params": "a", "momentum": 2}]}}, "optim.groups.momentum"),
        ({"optim": {"groups": [{"params": "a"}], "name": "lbfgs"}}, "optim.groups"),
        (
            {"optim": {"groups": [{"params": "a", "momentum": 0}], "schedule": "one_cycle"}},
            "optim.groups",
        ),
        ({"optim": {"ema": 1}}, "optim.ema"),
        ({"optim": {"ema": 0.9}, "sync": {"strategy": "hogwild"}}, "optim.ema"),
    ],
)
def test_invalid_settings(sections, setting):
    with raises(ConfigError, setting=setting):
        build_config({"data": {"train": "data"}} | sections, "test")


def make_optimizer(kind=torch.optim.SGD):
    return kind([torch.zeros(1, requires_grad=True)], lr=0.1)


def test_return_forms():
    first, second = make_optimizer(), make_optimizer()
    scheduler = lrs.StepLR(second, 1)
    config = {"optimizer": second, "lr_scheduler": scheduler}
    assert read_optimizers(first) == ([first], [])
    assert read_optimizers((first, second)) == ([first, second], [])
    for result in (
        ([first, second], [scheduler]),
        ([first, second], {"scheduler": scheduler, "name": "rate"}),
        [{"optimizer": first}, config],
    ):
        optimizers, (read,) = read_optimizers(result)
        assert optimizers == [first, second]
        assert (read.scheduler, read.phase, read.interval) == (scheduler, 1, "epoch")


@pytest.mark.parametrize(
    ("make", "term"),
    [
        (lambda o: None, "NoneType"),
        (lambda o: [], "none"),
        (lambda o: (o, lrs.StepLR(o, 1)), "StepLR"),
        (lambda o: {"optimizer": o, "scheduler": lrs.StepLR(o, 1)}, "unknown"),
        (lambda o: [{"optimizer": o, "frequency": 5}], "frequency"),
        (lambda o: ([o], [lrs.ReduceLROnPlateau(o)]), "monitor"),
        (lambda o: ([o], [lrs.StepLR(make_optimizer(), 1)]), "returned"),
        (lambda o: ([o], [{"scheduler": lrs.StepLR(o, 1), "interval": "batch"}]), "interval"),
    ],
)
def test_invalid_return_forms(make, term):
    with raises(ConfigError, match=term):
        read_optimizers(make(make_optimizer()))


@pytest.mark.ci
def test_export_writes_the_average_or_the_raw_weights(context, tmp_path):
    job = Job(context, tmp_path, optim={"ema": 0.9})
    last = job.train(steps=3)
    for raw in (False, True):
        path = tmp_path / f"{raw}.safetensors"
        assert (
            main(["export", str(last), str(path), "--names", "module", *["--raw-weights"] * raw])
            == 0
        )
        torch.testing.assert_close(load_file(path), job.weights(last, ema=not raw), rtol=0, atol=0)
    assert not job.weights(last)["head.bias"].equal(job.weights(last, ema=True)["head.bias"])


@pytest.mark.slow
def test_built_in_task_replaces_the_step_and_its_optimizers(context, tmp_path):
    job = Job(context, tmp_path, "Custom", task={"name": "regression"}, optim={"name": "adam"})
    assert "optimizer.second" in ckpt.read_checkpoint(job.train(steps=1)).buffers


GROUPED = {"name": "adam", "eps": 1e-3, "ema": 0.8, "groups": [{"params": "head", "lr": 0.01}]}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "sections"),
    [
        ("Net", {"optim": GROUPED, "model": {"late": True}}),
        ("Net", {"optim": GROUPED, "model": {"name": "mlp", "hidden": [4]}}),
        ("Configured", {"model": {"recipe": "subclass"}}),
        ("Adversarial", {"optim": {"ema": 0.8, "clip_norm": 0.2}}),
    ],
)
def test_gpu_equals_cpu(context, tmp_path, gpu_ops, torch_backend, module, sections):
    is_built_in = "hidden" in sections.get("model", {})
    if is_built_in:
        sections["optim"] = GROUPED | {"groups": [{"params": "dense1", "lr": 0.01}]}
    saved = []
    for name in ("numpy", "cupy" if is_built_in else torch_backend):
        job = Job(context, tmp_path, module, backend={"name": name}, **sections)
        job.train(name, steps=2)
        saved.append(ckpt.read_checkpoint(job.train(name, steps=6, resume=True)).buffers)
    for name, array in saved[0].items():
        np.testing.assert_allclose(saved[1][name], array, rtol=1e-3, atol=1e-5)


@pytest.mark.slow
def test_loss_scaling_skips_overflows_and_removes_the_scale(context, tmp_path, monkeypatch):
    monkeypatch.setitem(LossScaler.__init__.__kwdefaults__, "scale", 2.0**21)
    job = Job(context, tmp_path, "Custom", train={"precision": "float16"})
    weights = job.weights(job.train())
    (optimizer,) = job.trainer.parts.rate.bound.optimizers
    skipped = 21 - np.log2(job.trainer.parts.step.scaler.scale)
    assert skipped and {int(state["step"]) for state in optimizer.state.values()} == {12 - skipped}
    assert (weights["head.bias"] - models.Net().head.bias).abs() < 1


@pytest.mark.slow
def test_fit_uses_configure_optimizers(tmp_path):
    arguments = {"epochs": 1, "verbose": False, "test": None, "output": tmp_path / "run"}
    run = mpidl.fit(X.numpy(), Y.numpy(), model=models.Configured, **arguments)
    assert "rate.torch" in ckpt.read_checkpoint(ckpt.find(run.path)).state.shared
    for given in (
        {"optimizer": torch.optim.RAdam},
        {"optim": torch.optim.RAdam},
        {"optim": "radam"},
    ):
        with pytest.raises(ConfigError) as caught:
            mpidl.fit(X.numpy(), Y.numpy(), model=models.Net, overwrite=True, **arguments, **given)
        assert "configure_optimizers" in caught.value.remedy
