"""Lengths in steps, the split of resumed runs, and asynchronous strategies against one rank."""

import pytest

torch = pytest.importorskip("torch")

from mpidl import checkpoint as ckpt  # noqa: E402
from tests.ranks.optimization.runs import STEPS, Job  # noqa: E402

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.host_only,
    pytest.mark.environments("host", "cuda", "rocm"),
]


def best_step(last):
    return ckpt.read_checkpoint(last.with_name(ckpt.BEST)).meta.step


def test_the_final_model_is_the_best_until_the_run_resumes(context, shared_path):
    sections = {"train": {"epochs": 1, "steps": 7}, "optim": {"lr": 0.003, "warmup_steps": 2}}
    job = Job(context, shared_path, checkpoint={"keep": 1}, **sections)
    assert best_step(job.train()) == 7
    rates = [record.lr / 0.003 for record in job.history.steps]
    assert rates == pytest.approx([0.5, 1, 1, 0.9045, 0.6545, 0.3455, 0.0955], abs=1e-4)
    assert best_step(job.train(resume=True)) == 7
    job.tree["train"]["steps"] = 8
    job.tree["optim"]["lr"] = 1e3
    assert best_step(job.train(resume=True)) == STEPS


@pytest.mark.slow
@pytest.mark.ranks(3)
@pytest.mark.parametrize(
    ("first", "second", "passes"), [(0, 0, 1), (4, 0, 2), (0, 4, 2), (0, 7, 3)]
)
def test_a_resumed_run_keeps_its_split_unless_the_count_changes(
    context, shared_path, first, second, passes
):
    job = Job(context, shared_path)
    for steps, count in enumerate((first, second), 1):
        job.tree["train"] = {"global_batch": 8} | ({"micro_batches": count} if count else {})
        job.train(steps=steps, resume=steps > 1)
    assert job.trainer.parts.step.micro_batches == passes


@pytest.mark.slow
@pytest.mark.ranks(3)
@pytest.mark.parametrize(("module", "servers"), [("Net", 1), ("Normalized", 2)])
def test_a_synchronous_server_equals_allreduce(context, shared_path, module, servers):
    train = {"global_batch": 5, "micro_batches": 1}  # the last batch has one sample
    job = Job(context, shared_path, module, train=train, optim={"clip_norm": 0.3})
    expected = job.weights(job.train("summed"))
    job.tree["sync"] = {"strategy": "parameter_server", "staleness": 0, "servers": servers}
    job.tree["checkpoint"] = {"every_steps": 4}
    job.train(steps=9)
    actual = job.weights(job.train(resume=True))
    torch.testing.assert_close(actual, expected, rtol=1e-5, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("interval", "steps"), [({"every_steps": 5}, {5, 10}), ({"every_minutes": 1e-9}, {8, 9, 12})]
)
def test_asynchronous_ranks_save_within_an_epoch(context, shared_path, interval, steps):
    sections = {"train": {"epochs": 1, "global_batch": 2}, "sync": {"strategy": "hogwild"}}
    job = Job(context, shared_path, "Normalized", checkpoint=interval | {"keep": 20}, **sections)
    assert steps <= set(map(ckpt.step_in_name, ckpt.list_checkpoints(job.train().parent)))


def test_the_plateau_schedule_counts_evaluations_within_an_epoch(context, shared_path):
    plateau = {"patience": 0, "factor": 0.5, "threshold": 0.99}
    optim = {"lr": 0.008, "schedule": "plateau", "plateau": plateau}
    job = Job(context, shared_path, train={"epochs": 1, "validate_every": 1}, optim=optim)
    job.train(steps=2)
    job.train(resume=True)
    assert [record.lr for record in job.history.steps] == [0.008, 0.008, 0.004, 0.002]
