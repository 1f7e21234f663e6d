"""`configure_optimizers` against plain PyTorch in one process."""

from contextlib import nullcontext

import pytest

torch = pytest.importorskip("torch")

from torch.nn.functional import mse_loss  # noqa: E402
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn  # noqa: E402

from mpidl import checkpoint as ckpt  # noqa: E402
from mpidl.comm.context import Context  # noqa: E402
from mpidl.errors import ConfigError, MpidlError  # noqa: E402
from mpidl.step import StepContext, activate  # noqa: E402
from tests.ranks.optimization import models  # noqa: E402
from tests.ranks.optimization.runs import STEPS, Job, X, Y, assert_close, batches  # noqa: E402
from tests.support.raising import raises  # noqa: E402

pytestmark = [pytest.mark.mpi, pytest.mark.environments("host", "cuda", "rocm"), pytest.mark.slow]


def take_step(optimizer, net, compute_loss, clip=0.0):
    def closure():
        net.zero_grad()
        with torch.enable_grad():
            loss = compute_loss()
            loss.backward()
        if clip:
            optimized = [p for group in optimizer.param_groups for p in group["params"]]
            torch.nn.utils.clip_grad_norm_(optimized, clip)
        return loss

    return optimizer.step(closure)


def train_reference(net, clip):
    """Train with one optimizer, and return the learning rate of each step."""
    result, rates = net.configure_optimizers(), []
    optimizer = result["optimizer"] if isinstance(result, dict) else result
    optimizer = optimizer[0][0] if net.recipe == "fused" else optimizer
    for step, x, y in batches():
        rates.append(optimizer.param_groups[0]["lr"])
        take_step(optimizer, net, lambda x=x, y=y: mse_loss(net(x), y), clip)
        if net.recipe in ("cycle", "nesterov") or (net.recipe == "radam" and step % STEPS == 2):
            result["lr_scheduler"]["scheduler"].step()
        if net.recipe == "fused" and step % STEPS == STEPS - 1:
            result[1][0].step()
        if net.recipe == "plateau" and step % STEPS == STEPS - 1:
            result["lr_scheduler"].step(mse_loss(net(X), Y).item())
    return rates


@pytest.mark.ci("radam-Configured")
@pytest.mark.parametrize(
    ("recipe", "module"),
    [(recipe, "Configured") for recipe in ("radam", "plateau", "lbfgs")]
    + [(recipe, "Custom") for recipe in ("fused", "plateau", "subclass")],
)
def test_one_optimizer_equals_pytorch(context, shared_path, recipe, module):
    options, clip = {"recipe": recipe, "late": recipe == "radam"}, 0.3 * (recipe != "lbfgs")
    job = Job(context, shared_path, module, model=options, optim={"clip_norm": clip})
    last, net = job.train(), getattr(models, module)(**options)
    assert [record.lr for record in job.history.steps] == train_reference(net, clip)
    assert_close(job.weights(last), net, 1e-3 if recipe == "lbfgs" else 1e-5)
    # The gradient of an unfrozen parameter is not summed in the rank-independent order.
    job.check_resume(last, starts_alone=not options["late"])


@pytest.mark.ci("cycle-Custom-3-0.0001")
@pytest.mark.parametrize(
    ("recipe", "module", "stage", "mib"),
    [
        ("cycle", "Custom", 3, 1e-4),
        ("cycle", "Custom", 3, 1),
        ("nesterov", "Configured", 2, 1e-4),
        ("fused", "Custom", 1, 1e-4),
    ],
)
def test_zero_shards_the_optimizer(context, shared_path, recipe, module, stage, mib):
    options = {"recipe": recipe, "late": stage == 2}
    sync = {"strategy": "zero", "stage": stage, "bucket_mib": mib}
    job = Job(context, shared_path, module, model=options, sync=sync, optim={"clip_norm": 0.3})
    last, net = job.train(), getattr(models, module)(**options)
    assert [record.lr for record in job.history.steps] == train_reference(net, 0.3)
    assert_close(job.weights(last), net)
    assert not job.trainer.parts.rate.bound.optimizers[0].state
    job.check_resume(last, starts_alone=False)


@pytest.mark.ci
@pytest.mark.ranks(1, 2, 4)
def test_alternating_phases_equal_pytorch(context, shared_path):
    job = Job(context, shared_path, "Adversarial", optim={"clip_norm": 0.2, "ema": 0.7})
    last, net = job.train(), models.Adversarial()
    critic, generator = net.configure_optimizers()
    average = AveragedModel(net, multi_avg_fn=get_ema_multi_avg_fn(0.7))
    for (step, x, y), record in zip(batches(), job.history.steps, strict=True):
        batch = {"x": x, "label": y}
        loss = take_step(critic["optimizer"], net, lambda b=batch: net.training_step(b), 0.2)
        if step % 2:
            assert record.metrics["phase1_lr"] == generator["optimizer"].param_groups[0]["lr"]
            with activate(StepContext(step=step, phase=1)):
                compute = lambda b=batch: net.training_step(b)["loss"]  # noqa: E731
                loss = loss + take_step(generator["optimizer"], net, compute, 0.2)
            generator["lr_scheduler"]["scheduler"].step()
        average.update_parameters(net)
        assert record.loss == pytest.approx(loss.item(), abs=1e-5)
        assert ("fake" in record.metrics) == bool(step % 2)
    assert_close(job.weights(last), net)
    assert_close(job.weights(last, ema=True), average.module)
    job.check_resume(last)


def test_adam_and_then_lbfgs_equal_pytorch(context, shared_path):
    job, net = Job(context, shared_path, "Switching"), models.Switching()
    last, optimizers = job.train(), net.configure_optimizers()
    for step, x, y in batches():
        compute = lambda x=x, y=y: mse_loss(net(2 * x.double()), y.double())  # noqa: E731
        take_step(optimizers[step >= 6], net, compute)
    assert_close(job.weights(last), net, 1e-9)
    assert [record.lr for record in job.history.steps] == [0.01] * 6 + [1] * 6
    assert job.result.quality.loss == pytest.approx(
        mse_loss(net(2 * X.double()), Y.double()).item()
    )
    job.check_resume(last)


@pytest.mark.parametrize(("fault", "faulty"), [("skips", 0), ("skips", 3), ("raises", 3)])
def test_fault_in_a_later_phase_leaves_the_last_checkpoint(context, shared_path, fault, faulty):
    job = Job(context, shared_path, "Adversarial", model={"fault": fault, "faulty": faulty})
    with raises(MpidlError, match="training_step"):
        job.train()
    expected = ckpt.read_checkpoint(job.train("intact", steps=STEPS))
    (path,) = ckpt.list_checkpoints(shared_path / "run" / "checkpoints")
    assert (
        ckpt.read_checkpoint(path).buffers["parameters"] == expected.buffers["parameters"]
    ).all()


@pytest.mark.parametrize(
    ("module", "sections", "setting"),
    [
        ("Configured", {"optim": {"name": "adam"}}, "optim.name"),
        ("Custom", {"optim": {"weight_decay": 0.1}}, "optim.weight_decay"),
        ("Custom", {"sync": {"strategy": "zero"}}, "sync.strategy"),
        ("Configured", {"sync": {"strategy": "local_sgd"}}, "sync.strategy"),
        (
            "Custom",
            {"sync": {"strategy": "zero"}, "model": {"recipe": "subclass"}},
            "sync.strategy",
        ),
        ("Adversarial", {"sync": {"strategy": "zero", "stage": 1}}, "sync.strategy"),
        ("Adversarial", {"sync": {"compression": "topk"}}, "sync.strategy"),
        ("Configured", {"model": {"kernels": "mpidl"}}, "model.kernels"),
        ("Configured", {"model": {"recipe": "misspelled"}}, "model.name"),
        ("Custom", {"model": {"recipe": "misspelled"}}, "model.name"),
        ("Custom", {"model": {"recipe": "foreign"}}, "model.name"),
    ],
)
def test_rejected_before_a_step_is_finished(context, shared_path, module, sections, setting):
    job = Job(context, shared_path, module, **sections)
    with raises(ConfigError, setting=setting):
        job.train()
    assert not job.history.steps


@pytest.mark.parametrize("recipe", ["raises", "fails"])
def test_error_of_user_code_reaches_all_ranks(context, shared_path, recipe):
    with raises(MpidlError, match="ZeroDivisionError"):
        Job(context, shared_path, "Configured", model={"recipe": recipe}).train()


@pytest.mark.ci
@pytest.mark.host_only
@pytest.mark.parametrize("failing", [None, "SGD", "lr_scheduler.OneCycleLR"])
def test_an_optimizer_and_its_scheduler_share_one_check(context, shared_path, monkeypatch, failing):
    def record(self, error, activity, original=Context.raise_on_all):
        if activity in ("SGD.step", "the scheduler's step"):
            checks.append(activity)
            if failing and context.rank == 1:
                monkeypatch.setattr(f"torch.optim.{failing}.{method}", lambda *_: 1 / 0)
        original(self, error, activity)

    checks, method = [], "_init_group" if failing == "SGD" else "get_lr"
    monkeypatch.setattr(Context, "raise_on_all", record)
    with raises(MpidlError, match="ZeroDivisionError") if failing else nullcontext():
        Job(context, shared_path, "Custom", model={"recipe": "nesterov"}).train(steps=3)
    assert len(checks) == (2 if failing else 3)


@pytest.mark.ci("pytorch")
@pytest.mark.parametrize("before", ["pytorch", "mpidl"])
def test_auto_kernels_resume_with_the_choice_of_the_checkpoint(
    context, shared_path, before, monkeypatch
):
    """Releases differ in which modules "auto" converts."""
    Job(context, shared_path, "Plain", model={"kernels": before}).train(steps=2)
    if before == "mpidl":
        monkeypatch.setattr("mpidl.adapter.convert.speed.supported_levels", list)
    job = Job(context, shared_path, "Plain", model={"kernels": "auto"})
    job.train(steps=4, resume=True)
    assert [record.step for record in job.history.steps] == [3, 4]
    assert (job.trainer.parts.model.layers[0].kind == "torch") == (before == "pytorch")
