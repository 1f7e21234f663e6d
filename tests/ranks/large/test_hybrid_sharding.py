"""ZeRO stage 3 within groups of ranks (sync.shard_ranks), against the unsharded run."""

import pytest

torch = pytest.importorskip("torch")

from mpidl.errors import ConfigError  # noqa: E402
from tests.ranks.large.runs import STAGE_3, assert_same, make_job  # noqa: E402
from tests.support.raising import raises  # noqa: E402
from tests.support.training import external_weights  # noqa: E402

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.ranks(2, 4),
    pytest.mark.environments("host", "cuda", "rocm"),
]


@pytest.fixture
def hybrid(context):
    return STAGE_3 | {"shard_ranks": context.size // 2}


@pytest.mark.ci("Idioms")
@pytest.mark.slow
@pytest.mark.parametrize("name", ["Idioms", "Routed", "Normalized", "Clamped"])
def test_run_equals_the_unsharded_run_and_resumes(context, shared_path, hybrid, name):
    sections = {
        "train": {"epochs": 1, "micro_batches": 1 if name == "Normalized" else 8},
        "optim": {"name": "adam", "lr": 0.01, "eps": 1e-3, "clip_norm": 0.1},
    }
    whole = make_job(context, shared_path, name, **sections)
    job = make_job(context, shared_path, name, sync=hybrid, **sections)
    expected = job.train()
    assert_same(whole.train("whole"), expected, 1e-5)
    report = job.trainer.parts.strategy.report()
    assert report["shard_bytes"] == pytest.approx(
        report["whole_bytes"] / hybrid["shard_ranks"], 0.1
    )
    job.train("cut", steps=2)
    assert_same(expected, job.train("cut", resume=True))


@pytest.mark.slow
def test_frozen_weights_are_saved_once_and_resume_without_groups(context, shared_path, hybrid):
    job = external_weights.make_job(context, shared_path, "LoraStep", "zero3", {"epochs": 1})
    plain = job.tree["sync"]
    expected = job.train()
    job.tree["sync"] = plain | {"shard_ranks": hybrid["shard_ranks"]}
    job.train("cut", steps=2)
    job.train("cut", steps=3, resume=True)
    job.tree["sync"] = plain
    assert_same(expected, job.train("cut", resume=True), 1e-3)


@pytest.mark.slow
@pytest.mark.ranks(3)
def test_groups_must_divide_the_ranks(context, shared_path):
    with raises(ConfigError, setting="sync.shard_ranks", match="divide"):
        make_job(context, shared_path, "Stack", sync=STAGE_3 | {"shard_ranks": 2}).train()
    with raises(ConfigError, setting="sync.shard_ranks", match="stage 3"):
        make_job(context, shared_path, "Stack", sync={"strategy": "zero", "shard_ranks": 3}).train()
