"""A fixed sample of the generated cases. `python -m tests.ranks.differential` runs any others."""

from pathlib import Path

import pytest

torch = pytest.importorskip("torch")

import mpidl.torch as hvd  # noqa: E402
from mpidl.comm.context import init  # noqa: E402
from tests.ranks.differential.jobs import Job, draw_job, run_job  # noqa: E402
from tests.ranks.differential.outcomes import run_case  # noqa: E402
from tests.ranks.differential.own_losses import LOSS_SEEDS  # noqa: E402
from tests.ranks.differential.recipes import INTERFACE_SEEDS, Recipe, draw  # noqa: E402

pytestmark = pytest.mark.mpi
QUICK_SEEDS = range(10)
FULL_CASES = 16  # for each number of ranks
ONCE = ("once",)
REGRESSIONS = {
    "batch norm with zero 3": Recipe(1000, "run", ("batch norm 2d",), ONCE, samples=26, zero=3),
    "counter without samples": Recipe(1002, "run", ("counter through data",), ONCE, samples=25),
    "lazy gradients": Recipe(1003, "loop", ("lazy",), ONCE, resume_at=1, extras=("keep zeros",)),
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    hvd.init()
    yield Path(init().on_root(lambda: str(tmp_path_factory.mktemp("cases")), "making it", str))
    hvd.shutdown()


def assert_acceptable(seed, context, folder):
    outcome = run_case(draw(seed), context, folder)
    assert outcome.is_acceptable, str(outcome)


@pytest.mark.core("0", "1")
@pytest.mark.ci("2", "3")
@pytest.mark.slow
@pytest.mark.ranks(3)
@pytest.mark.parametrize("seed", QUICK_SEEDS)
def test_generated_cases_equal_pytorch(seed, context, folder):
    assert_acceptable(seed, context, folder)


@pytest.mark.slow
@pytest.mark.slow("1", "2", "4", "7", "8", "11", "13", "14", on="ranks2")
@pytest.mark.ranks(1, 2, 3)
@pytest.mark.parametrize("index", range(FULL_CASES))
def test_further_generated_cases_equal_pytorch(index, context, folder):
    assert_acceptable(100 * context.size + index, context, folder)


@pytest.mark.slow
@pytest.mark.ranks(3)
@pytest.mark.parametrize("name", REGRESSIONS)
def test_cases_that_found_faults_equal_pytorch(name, context, folder):
    outcome = run_case(REGRESSIONS[name], context, folder)
    assert outcome.verdict == "equal", str(outcome)


@pytest.mark.ci
@pytest.mark.ranks(2)
def test_a_branch_on_some_ranks_does_not_deadlock_with_batch_norm(context, folder):
    blocks = ("counter through data", "no_grad", "batch norm 2d", "rare branch")
    recipe = Recipe(1460, "run", blocks, ONCE * 4, overlap="layers")
    outcome = run_case(recipe, context, folder)
    assert outcome.verdict == "equal", str(outcome)


@pytest.mark.core
@pytest.mark.ranks(3)
def test_a_rank_without_samples_joins_batch_norm_with_valid_ids(context, folder):
    options = {"interface": ("years", "packed", "tuple"), "loss": "Likelihood", "resume_at": 2}
    recipe = Recipe(1462, "run", ("batch norm", "lazy"), ONCE * 2, samples=26, **options)
    outcome = run_case(recipe, context, folder)
    assert outcome.verdict == "equal", str(outcome)


@pytest.mark.ci("0", "1")
@pytest.mark.slow
@pytest.mark.ranks(3)
@pytest.mark.parametrize("index", range(FULL_CASES))
def test_generated_interfaces_and_gains_equal_pytorch(index, context, folder):
    assert_acceptable(INTERFACE_SEEDS + index, context, folder)


@pytest.mark.ci("0", "1", "2", "3")
@pytest.mark.slow
@pytest.mark.ranks(3)
@pytest.mark.parametrize("index", range(3 * FULL_CASES))
def test_generated_losses_equal_a_data_loader_loop(index, context, folder):
    assert_acceptable(LOSS_SEEDS + index, context, folder)


ROUTES = {
    "run": {"kind": "run"},
    "loop": {"kind": "loop"},
    "layers": {"kind": "run", "overlap": "layers"},
    "zero2": {"kind": "run", "zero": 2},
    "zero3": {"kind": "run", "zero": 3},
}


@pytest.mark.core("run-skipped", "run-discarded", "loop-skipped")
@pytest.mark.ci("zero3-skipped", "run-chosen")
@pytest.mark.slow
@pytest.mark.ranks(3)
@pytest.mark.parametrize("branch", ["chosen", "skipped", "discarded"])
@pytest.mark.parametrize("route", ROUTES)
def test_different_batch_norm_layers_are_named(route, branch, context, folder):
    seed = 2000 + 10 * list(ROUTES).index(route) + len(branch)  # it names the run
    recipe = Recipe(seed, blocks=(f"{branch} batch norm",), calls=ONCE, **ROUTES[route])
    outcome = run_case(recipe, context, folder)
    assert outcome.verdict == "rejected", str(outcome)
    assert "blocks.0.norms.0" in outcome.detail and "per-rank statistics" in outcome.detail


@pytest.mark.slow
@pytest.mark.ranks(3)
def test_third_derivatives_of_batch_norm_get_a_warning(context, folder):
    recipe = Recipe(1005, "loop", ("forces with batch norm",), ONCE, step="penalty")
    assert run_case(recipe, context, folder).verdict == "warned"


@pytest.mark.ranks(3)
def test_local_batch_statistics_count_as_a_silent_difference(context, folder, monkeypatch):
    def local_norm(self, h):
        return (h - h.mean(0)) * self.weight + self.bias

    monkeypatch.setattr(torch.nn.BatchNorm1d, "forward", local_norm)
    outcome = run_case(Recipe(1, "loop", ("batch norm",), ONCE), context, folder)
    assert outcome.verdict == "silently different"


@pytest.mark.slow
@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("index", range(25))
def test_generated_jobs_are_right_or_fail_the_check(index, context, folder):
    outcome = run_job(draw_job(100 * context.size + index), context, folder)
    assert outcome.is_acceptable, str(outcome)


@pytest.mark.slow
def test_a_step_that_gathers_is_not_skipped_if_its_last_micro_batch_is_empty(context, folder):
    job = Job(1001, "Steps", loss="gathered", samples=38, micro_batches=8, synchronized=True)
    outcome = run_job(job, context, folder)
    assert outcome.verdict == "equal", str(outcome)


@pytest.mark.slow
@pytest.mark.ranks(1)
def test_empty_micro_batches_leave_batch_statistics_alone(context, folder):
    job = Job(1002, "Steps", "batch norm", samples=50, micro_batches=4, is_faulty=True)
    outcome = run_job(job, context, folder)
    assert "check: batch:" in outcome.detail  # equal to PyTorch on the same micro-batches


@pytest.mark.slow
def test_micro_batches_of_one_class_count_as_a_silent_difference(context, folder):
    outcome = run_job(Job(1000, is_sorted=True, order="lanes"), context, folder)
    assert outcome.verdict == "silently different" and "class mix" in outcome.detail
