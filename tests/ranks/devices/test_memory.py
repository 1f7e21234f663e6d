"""A rank that runs out of GPU memory ends the job with one error, and no rank hangs."""

import gc
from contextlib import contextmanager

import pytest

from tests.gpu import mock_torch

torch = pytest.importorskip("torch")

from mpidl.adapter.sharded.requests import ShardRequest  # noqa: E402
from mpidl.adapter.step.layer import StepModule  # noqa: E402
from mpidl.assembly.build import connect_shards  # noqa: E402
from mpidl.errors import MissedCollectiveError, MpidlError  # noqa: E402
from mpidl.inference import sharded_weights  # noqa: E402
from tests.ranks.large.runs import STAGE_3  # noqa: E402
from tests.support.devices.memory import exhaust  # noqa: E402
from tests.support.devices.runs import FILE, model, train  # noqa: E402
from tests.support.raising import raises  # noqa: E402

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.skipif(not mock_torch.mode, reason="needs the emulated device"),
    pytest.mark.environments("cuda", "rocm"),
    pytest.mark.slow,
]
SMALL_GPU = 1 << 18  # holds less than a rank's half of the module `Wide`


@contextmanager
def failing_on_last_rank(context, remedy, free=1 << 40):
    """Limit the last rank's free memory, and expect the same error on all ranks."""
    if context.rank == context.size - 1:
        gc.collect()  # the tensors of earlier tests would free their memory within the block
        mock_torch.lib.emu_limit(mock_torch.figures()["used"] + free)
    try:
        with raises(MpidlError, match="GPU memory") as caught:
            yield
    finally:
        mock_torch.lib.emu_limit(1 << 40)
    assert caught.value.agreed and remedy in caught.value.remedy


@pytest.mark.parametrize("sync", [{}, STAGE_3], ids=["allreduce", "zero3"])
@pytest.mark.parametrize("name", ["Wide", "MostlyFrozen", "WideOnGpu"])
def test_the_model_does_not_fit(context, shared_path, name, sync):
    with failing_on_last_rank(context, "sync.strategy", SMALL_GPU):
        train(context, shared_path, "torch", model(name) | {"sync": sync})


def test_the_shards_for_inference_do_not_fit(context, monkeypatch):
    monkeypatch.setattr(sharded_weights, "BUCKET_MIB", 0.001)
    with failing_on_last_rank(context, "--parallel", SMALL_GPU):
        sharded_weights.ShardedPredictor(f"{FILE}:Wide", context, context.size)


def test_the_trial_of_a_sharded_step_fails(context, shared_path, monkeypatch):
    if context.rank == context.size - 1:
        monkeypatch.setattr(StepModule, "save_state", exhaust)
    sections = model("Stepping") | {"sync": STAGE_3, "data": {"validation": ""}}
    with failing_on_last_rank(context, "train.micro_batches"):
        train(context, shared_path, "torch", sections)


def test_a_rank_that_misses_a_gather_starts_no_other_collective(context):
    requests = connect_shards(context)
    requests.servers[ShardRequest.VALUES] = exhaust
    with (
        raises(MissedCollectiveError) as caught,
        context.fail_together("evaluating"),
        requests.serving("evaluating"),
    ):
        requests.ask(ShardRequest.VALUES, 0)
    assert not caught.value.agreed  # so the command aborts the job
