"""ZeRO stage 3 on PyTorch modules against the unsharded run."""

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from mpidl.errors import ConfigError, MpidlError  # noqa: E402
from tests.ranks.large.runs import STAGE_3, assert_same, make_job  # noqa: E402
from tests.support.raising import raises  # noqa: E402

pytestmark = [pytest.mark.mpi, pytest.mark.environments("host", "cuda", "rocm"), pytest.mark.slow]


@pytest.mark.ci("Idioms")
@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("name", ["Idioms", "Forces", "Normalized", "Contrastive", "Clamped"])
def test_run_equals_the_unsharded_run(context, shared_path, name):
    train = {"epochs": 1, "seed": 3}
    whole = make_job(context, shared_path, name, train=train)
    sharded = make_job(context, shared_path, name, train=train, sync=STAGE_3)
    expected, actual = whole.train("whole"), sharded.train("sharded")
    assert_same(expected, actual, 1e-5)
    weights = whole.weights(expected), sharded.weights(actual)
    torch.testing.assert_close(*weights, rtol=1e-5, atol=1e-5)
    losses = (job.history.evaluations[-1].loss for job in (whole, sharded))
    np.testing.assert_allclose(*losses, rtol=1e-5)
    assert sharded.trainer.parts.model.parameters.on_demand == (name != "Clamped")


def test_initial_values_are_those_of_an_ordinary_construction(context, shared_path):
    jobs = [
        make_job(context, shared_path, "Idioms", optim={"name": "sgd", "lr": 1e-30}, sync=sync)
        for sync in ({}, STAGE_3)
    ]
    weights = [job.weights(job.train(f"run{n}", steps=1)) for n, job in enumerate(jobs)]
    torch.testing.assert_close(*weights, rtol=0, atol=1e-25)


@pytest.mark.ranks(2, 4)
def test_resumed_run_has_the_same_bits(context, shared_path):
    job = make_job(context, shared_path, "Routed", sync=STAGE_3, train={"epochs": 2})
    expected = job.train()
    job.train("cut", steps=3)
    assert_same(expected, job.train("cut", resume=True))


def test_run_starts_from_model_weights(context, shared_path):
    start = make_job(context, shared_path, "Stack").train("start", steps=3)
    jobs = [
        make_job(context, shared_path, "Stack", {"weights": str(start)}, sync=sync)
        for sync in ({}, STAGE_3)
    ]
    assert_same(*(job.train(f"run{n}", steps=2) for n, job in enumerate(jobs)), 1e-6)


@pytest.mark.ci("forward-model.name-bad sample")
@pytest.mark.parametrize(
    ("fault", "setting", "term"),
    [
        ("constructor", "model.name", "unreadable"),
        ("order", "sync.stage", "constructed"),
        ("forward", "model.name", "bad sample"),
        ("write", "sync.stage", "change"),
        ("assign", "sync.stage", "change"),
        ("gather", "model.name", "step.gather"),
    ],
)
def test_fault_of_one_rank_is_raised_on_all(context, shared_path, fault, setting, term):
    job = make_job(context, shared_path, "Failing", {"fault": fault}, sync=STAGE_3)
    with raises(MpidlError, setting=setting, match=term):
        job.train()


def test_parameters_have_no_memory_and_cannot_be_read_between_passes(context, shared_path):
    job = make_job(context, shared_path, "Stack", sync=STAGE_3)
    job.train(steps=1)
    module = job.trainer.parts.model.layers[0].module
    assert module.last.weight.shape == module.state_dict()["last.weight"].shape
    with raises(ConfigError, setting="sync.stage"):
        module.last.weight.sum()
    with torch._C.DisableTorchFunction():
        assert not any(tensor.untyped_storage().nbytes() for tensor in module.parameters())
