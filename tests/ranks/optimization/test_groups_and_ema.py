"""`[[optim.groups]]` and `optim.ema` against plain PyTorch."""

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from torch.nn.functional import mse_loss  # noqa: E402
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn  # noqa: E402

from mpidl import checkpoint as ckpt  # noqa: E402
from mpidl.errors import ConfigError  # noqa: E402
from mpidl.inference.divided import DividedPredictor  # noqa: E402
from mpidl.inference.predict import Predictor  # noqa: E402
from mpidl.parallel.ranks import divide_ranks  # noqa: E402
from mpidl.parallel.section import ParallelConfig  # noqa: E402
from tests.ranks.optimization.models import Net  # noqa: E402
from tests.ranks.optimization.runs import (  # noqa: E402
    EPOCHS,
    STEPS,
    Job,
    X,
    Y,
    assert_close,
    batches,
)
from tests.support.raising import raises  # noqa: E402

pytestmark = [pytest.mark.mpi, pytest.mark.environments("host", "cuda", "rocm"), pytest.mark.slow]
GROUPS = [
    {"params": "head", "lr": 0.05, "beta1": 0.5},
    {"params": ["*.bias", "body.0"], "lr": 0.002, "weight_decay": 0},
]
OPTIM = {"name": "adamw", "lr": 0.01, "eps": 1e-3, "weight_decay": 0.5, "ema": 0.8}
STRATEGIES = {"allreduce": {}} | {
    f"zero{stage}": {"strategy": "zero", "stage": stage} for stage in (1, 2, 3)
}


def train_reference(net):
    """Return the average and its validation losses."""
    groups = [
        {"params": net.head.parameters(), "lr": 0.05, "betas": (0.5, 0.999)},
        {"params": [*net.body[0].parameters(), net.body[2].bias], "lr": 0.002, "weight_decay": 0},
        {"params": [net.body[2].weight, net.unused.weight]},
    ]
    optimizer = torch.optim.AdamW(groups, lr=0.01, eps=1e-3, weight_decay=0.5)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * STEPS)
    average, losses = AveragedModel(net, multi_avg_fn=get_ema_multi_avg_fn(0.8)), []
    for step, x, y in batches():
        optimizer.zero_grad()
        mse_loss(net(x), y).backward()
        optimizer.step()
        scheduler.step()
        average.update_parameters(net)
        if (step + 1) % STEPS == 0:
            losses.append(mse_loss(average(X), Y).item())
    return average.module, losses


@pytest.mark.ci("zero2-True")
@pytest.mark.ranks(1, 3)
@pytest.mark.parametrize(
    ("strategy", "late"),
    [("allreduce", False), ("zero1", False), ("zero2", True), ("zero3", False)],
)
def test_equals_pytorch(context, shared_path, strategy, late):
    optim = OPTIM | {"groups": GROUPS}
    job = Job(context, shared_path, model={"late": late}, optim=optim, sync=STRATEGIES[strategy])
    job.train(steps=5)
    last = job.train(resume=True)
    net = Net(late)
    average, losses = train_reference(net)
    assert_close(job.weights(last), net)
    assert_close(job.weights(last, ema=True), average)
    (layer,) = Predictor(last, context.alone()).model.layers
    layer.refresh()
    assert_close(dict(layer.module.state_dict()), average)
    evaluated = [quality.loss for quality in job.history.evaluations]
    assert [evaluated[0], *evaluated[2:]] == pytest.approx(losses, rel=1e-4)


def test_resumes_to_the_bit_on_other_ranks(context, shared_path):
    job = Job(context, shared_path, optim=OPTIM | {"groups": GROUPS})
    job.check_resume(job.train())
    job.tree["optim"]["ema"] = 0
    with raises(ConfigError, setting="optim.ema"):
        job.train(resume=True)


@pytest.mark.parametrize("sections", [{"sync": STRATEGIES["zero3"]}, {"parallel": {"pipeline": 2}}])
@pytest.mark.parametrize("name", ["sgd", "lamb"])
def test_built_in_model_is_independent_of_sharding(context, shared_path, name, sections):
    groups = [{"params": "dense1", "lr": 0.001, "weight_decay": 0.3}, {"params": "*.bias", "lr": 0}]
    common = {"optim": {"name": name, "ema": 0.5, "groups": groups}}
    common |= {"model": {"name": "mlp", "hidden": [6, 5]}}
    jobs = [Job(context, shared_path, **common, **more) for more in ({}, sections)]
    whole, sharded = (ckpt.read_checkpoint(job.train(f"run{n}")) for n, job in enumerate(jobs))
    for key, array in whole.buffers.items():
        np.testing.assert_allclose(sharded.buffers[key], array, rtol=1e-4, atol=1e-6)
    assert jobs[1].result.quality.loss == pytest.approx(jobs[0].result.quality.loss, rel=1e-4)
    start, (size,) = whole.meta.parameters["dense2.bias"]
    assert not whole.buffers["parameters"][start : start + size].any()


@pytest.mark.parametrize("patterns", [["haed"], ["body", "body.2"]])
def test_group_without_parameters_is_rejected(context, shared_path, patterns):
    groups = [{"params": pattern, "lr": 0.1} for pattern in patterns]
    with raises(ConfigError, setting="optim.groups"):
        Job(context, shared_path, optim={"groups": groups}).train()


@pytest.mark.core
def test_model_parallel_prediction_uses_the_average(context, shared_path):
    last = Job(
        context, shared_path, model={"name": "mlp", "hidden": [6, 5]}, optim={"ema": 0.9}
    ).train(steps=3)
    division = divide_ranks(ParallelConfig(pipeline=2).over(context.size), context)
    part = DividedPredictor(last, context, "numpy", division).model.parameters
    whole = Predictor(last, context.alone()).model.parameters
    assert part.slots
    for name in part.slots:
        np.testing.assert_array_equal(part.value(name), whole.value(name))
