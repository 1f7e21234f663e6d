"""The verdicts of a script's check, on the records of a simulated loop."""

import itertools
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest

from mpidl.base.patches.loaders import LoaderBatch
from mpidl.check.findings import CheckRow, format_table

torch = pytest.importorskip("torch")

from mpidl.check.findings import CheckReport, CheckResult, CheckRow, GrowingTable  # noqa: E402
from mpidl.check.script import advice, ranks, samples  # noqa: E402
from mpidl.check.script.jobs import JobRecords  # noqa: E402
from mpidl.check.script.recorder import StepRecorder  # noqa: E402
from mpidl.check.script.records import (  # noqa: E402
    IN_DATASET,
    IN_FORWARD,
    SAVED_BY_MPIDL,
    LoadedBatch,
    RandomDraw,
    ScriptStep,
    TrialEvent,
)
from mpidl.check.script.restarts import check_restart, require_exact  # noqa: E402
from mpidl.check.script.tolerance import RunTolerance, sketch_distance  # noqa: E402
from mpidl.check.script.variables import ReachableState, digest_all, digest_value  # noqa: E402
from mpidl.torch.batches.samples import BatchRequest, SeededSamples  # noqa: E402

STEPS, SAVED, EPOCH = 14, 6, 4
_clock = itertools.count()


def fresh():
    zeros = np.zeros(40)
    return {"w": zeros + 1, "ema": zeros, "step": 0, "decays": 0, "total": 0.0, "best": 9e9}


def simulate(state, last, *, jitter=0.0, plateau=True, scale=1.0):
    """Train from a state until the step `last`, and return the job and its state at `SAVED`."""
    job, state, saved = JobRecords(checkpoints={SAVED: ["last.pt"]}), dict(state), None
    noise = np.random.default_rng(next(_clock))
    while (step := state["step"]) < last:
        x, rate = np.random.default_rng(step).normal(size=40), 0.1 * 0.9 ** (state["decays"] // 8)
        values = {
            "parameter": {"0": state["w"]},
            "batch": {"0.0": x},
            "rate": {"0": rate},
            "scheduler": {"decay.last_epoch": state["decays"], "plateau.best": state["best"]},
            "weights": {"ema": state["ema"], "loaded": np.full(40, len(job.root) - step)},
            "sum": {"total": state["total"], "seconds": float(next(_clock))},
            "counter": {"step": step, "local": len(job.root)},
        }
        state["w"] = state["w"] - scale * rate * x + jitter * noise.normal(size=40)
        state |= {"ema": (state["ema"] + state["w"]) / 2, "total": state["total"] + x[0] ** 2}
        state |= {"step": step + 1, "decays": state["decays"] + 1}
        if state["step"] % EPOCH == 0:
            state |= {"total": 0.0, "best": state["total"] if plateau else state["best"]}
        values["result"] = {"0": state["w"]}
        job.add(ScriptStep(0, 1, {k: digest_all(v) for k, v in values.items()}, ["w"]))
        saved = dict(state) if state["step"] == SAVED else saved
    return job, saved


def restart(changes, last=STEPS, **options):
    reference, repeat = (simulate(fresh(), STEPS, **options)[0] for _ in range(2))
    earlier, saved = simulate(fresh(), SAVED + 1, **options)
    restarted, _ = simulate(saved | changes, last, **options)
    restarted.add(TrialEvent("read", 0, 1, "last.pt"))
    tolerance = RunTolerance([(reference.root, repeat.root)])
    return check_restart(reference, earlier, restarted, tolerance, "killed")


@pytest.mark.parametrize("jitter", [0, 1e-6])
def test_exact_restart_passes_despite_clocks_and_leftovers(jitter):
    result = restart({}, jitter=jitter)
    assert result.status == "passed" and f"step {SAVED}" in result.detail
    assert ("bit" in result.detail) == (not jitter)


@pytest.mark.ci
@pytest.mark.parametrize("jitter", [0, 1e-6])
@pytest.mark.parametrize(
    ("changes", "step", "term"),
    [
        ({"decays": 0}, 9, "decay.load_state_dict"),
        ({"ema": np.zeros(40)}, 7, "ema=ema"),
        ({"total": 0.0}, 9, "(total,)"),
        ({"step": SAVED - 1}, 7, "repeated"),
        (fresh(), None, "--restart-args"),
    ],
)
def test_lost_state_is_named_with_its_first_step(changes, step, term, jitter):
    result = restart(changes, jitter=jitter)
    assert result.status == "failed" and term in result.cause + result.remedy
    assert (result.difference and result.difference.step) == step


@pytest.mark.parametrize("last", [STEPS - 1, STEPS + 1])
def test_a_restart_must_end_at_the_same_step(last):
    assert restart({}, last).status == "failed"


def test_wrong_weights_come_first_and_are_reported_at_the_step_of_the_checkpoint():
    result = restart({"w": np.full(40, 1.01), "decays": 0})
    assert result.grade == "wrong" and f"step {SAVED};" in result.detail
    assert result.cause.index("parameter") < result.cause.index("decay")
    assert "batch" not in result.cause


@pytest.mark.parametrize(
    ("traits", "term"),
    [
        ({"lightning"}, "lightning_callback"),
        ({"transformers", "accelerate"}, "add_transformers_callback"),
        ({"accelerate"}, "register_for_checkpointing"),
        ({SAVED_BY_MPIDL}, "state.iterate"),
    ],
)
def test_advice_suits_the_trainer(traits, term):
    assert term in advice.explain_causes([advice.RestartCause("order", "")], traits)[1]


@pytest.mark.parametrize(
    ("traits", "is_strict", "label"),
    [(set(), False, "equivalent"), (set(), True, "FAILED"), ({SAVED_BY_MPIDL}, False, "FAILED")],
)
def test_equivalent_restart_fails_only_if_exactness_is_required(traits, is_strict, label, capsys):
    result = CheckResult("warning", "", grade="equivalent")
    row = CheckRow("kill", "kill", require_exact(result, traits, is_strict=is_strict))
    GrowingTable("train.py").add(report := CheckReport([row], 4), 1)
    assert capsys.readouterr().out.splitlines()[-1].split()[1] == label
    assert report.has_passed == (label == "equivalent")


def test_sum_without_an_effect_is_a_warning():
    result = restart({"total": 0.0}, plateau=False)
    assert result.status == "warning" and "total" in result.cause


@pytest.mark.parametrize("scale", [0.0, np.nan])
def test_parameters_that_no_longer_change_prove_nothing(scale):
    for changes in {}, {"step": SAVED - EPOCH}:
        result = restart(changes, scale=scale)
        assert result.status == "not checked" and result.inconclusive


def test_all_repeated_steps_are_named():
    assert f"{SAVED - 2}-{SAVED}" in restart({"step": SAVED - 3}).cause


def test_runs_that_differ_too_much_do_not_pass():
    result = restart({}, jitter=0.3)
    assert result.status != "passed" and (result.inconclusive or result.status == "failed")


def loading(*orders_by_rank):
    """Return a job whose ranks load batches of 2 samples in these orders, one for each epoch."""
    job = JobRecords()
    for rank, orders in enumerate(orders_by_rank):
        for order in orders:
            for start in range(0, len(order), 2):
                part = list(order[start : start + 2])
                batch = LoadedBatch("data", not start, part, [part])
                job.add(ScriptStep(rank, 2, samples=part, batches=[batch]))
    return job


A, B, C = [4, 0, 6, 2, 10, 8], [5, 1, 7, 3, 11, 9], [8, 6, 10, 0, 4, 2]


@pytest.mark.parametrize(
    ("orders", "status"),
    [
        ([A, A, A[:4]], "failed"),
        ([A, C], "passed"),
        ([A], "not checked"),
        ([[1, 3, 5, 0]] * 2, "not checked"),
    ],
)
def test_only_a_repeated_shuffle_is_a_fault(orders, status):
    assert ranks.check_order(loading(orders)).status == status


def test_ranks_that_shuffle_the_same_samples_differently_share_them():
    statuses = [ranks.check_samples(loading([A], [other])).status for other in (A, C, B)]
    assert statuses == ["failed", "failed", "passed"]


@pytest.mark.ci
@pytest.mark.parametrize(
    ("sampler", "remedy"),
    [
        (torch.utils.data.SequentialSampler(A), "DistributedSampler(dataset)"),
        (torch.utils.data.WeightedRandomSampler(A, 6), "seed + rank"),
        (torch.utils.data.WeightedRandomSampler(A, 4, replacement=False), "[rank::world_size]"),
        (torch.utils.data.SubsetRandomSampler(A), "Subset(dataset, indices)"),
        (torch.utils.data.DistributedSampler(A, 2, 0), "omit"),
    ],
)
def test_the_remedy_for_shared_samples_fits_the_sampler(sampler, remedy):
    job = loading([A], [A])
    about = {"sampler": type(sampler).__name__, "has_replacement": vars(sampler).get("replacement")}
    job.root[0].batches[0] = msgspec.structs.replace(job.root[0].batches[0], **about)
    assert remedy in ranks.check_samples(job).remedy


def test_a_skipped_comparison_is_not_blamed_beside_a_failure():
    skipped = CheckRow("ranks", "one rank", ranks.NO_MODULE)
    failed = CheckRow("samples", "samples", ranks.check_samples(loading([A], [A])))
    assert "nothing was compared" in format_table([skipped])
    assert "nothing was compared" not in format_table([failed, skipped])


def test_only_a_whole_epoch_may_get_another_order():
    reference = loading([A, A]).root
    assert not samples.describe_lost_position(reference, loading([C]).root, 3)
    assert not samples.describe_lost_position(reference, loading([A[2:], C]).root, 1)
    assert "2 of" in samples.describe_lost_position(reference, loading([C[2:]]).root, 1)


def test_repeated_epoch_is_wrong_in_any_order():
    reference = loading([A, C]).root
    for index, step in enumerate(reference):
        step.values = {"counter": digest_all({"epoch": index // 3})}
    assert "repeated" in samples.describe_wrong_epoch(reference, reference, 3)
    assert not samples.describe_wrong_epoch(reference, reference[3:], 3)


@pytest.mark.parametrize("is_share", [True, False])
@pytest.mark.parametrize("has_subset", [True, False])
def test_ranks_that_share_a_dataset_must_split_it_equally(has_subset, is_share):
    job = JobRecords()
    for rank, step in itertools.product(range(2), range(3)):
        indices = (A, B)[rank][2 * step :][:2]
        rows = [index - rank * (not has_subset and step == 1) for index in indices]
        batch = LoadedBatch("data", not step, indices, [rows], 12, rank * has_subset, is_share)
        job.add(ScriptStep(rank, 2, samples=rows, batches=[batch]))
    assert ("split" in ranks.check_samples(job).detail) == is_share


def test_equal_dropout_masks_are_a_note():
    job = loading([A], [B])
    job.draws = [RandomDraw(rank, f"{IN_FORWARD} (generator torch)", 1) for rank in range(2)]
    result = ranks.check_noise(job)
    assert (result.status, result.grade) == ("warning", "note")


def test_one_rank_is_not_run_if_the_arguments_fix_the_local_batch():
    job = loading([A], [B])
    assert ranks.rule_out_single(job, ["--batch-size", "2"])
    assert not ranks.rule_out_single(job, ["--batch-size", "4", "--epochs", "2"])


def with_constant_input(*orders):
    """Return a job whose largest input, such as a grid or a mask, is the same in each step."""
    job = loading(*([order] for order in orders))
    job.draws = [RandomDraw(0, IN_DATASET, 1)]
    for step in itertools.chain(*job.steps.values()):
        part, step.samples = step.samples, [7] * (4 // len(orders))
        step.batches[0].fields[:] = [step.samples, [1, 1, 8] * 2]  # atom types of each molecule
        step.values = {"batch": digest_all({"0.0": torch.ones(9), "0.1": torch.tensor(part)})}
    return job


def test_constant_input_does_not_identify_the_samples():
    job = with_constant_input(A, B)
    assert ranks.check_samples(job).status == "passed"
    assert ranks.check_samples(with_constant_input(A, A)).status == "failed"
    tolerance = RunTolerance([(job.root, job.root)])
    assert ranks.check_single(job, with_constant_input(C), tolerance).status == "not checked"


def test_the_epochs_of_a_resumable_loader_belong_to_one_loader():
    recorder, dataset = StepRecorder(SimpleNamespace(plan=None)), [0, 1]
    readers = [SeededSamples(dataset, list, is_batched=True) for _ in range(2)]
    for epoch, reader in enumerate(readers):
        request = BatchRequest([1, 0], [1, 0], 0, epoch)
        recorder._note_batch(LoaderBatch(None, reader, None, True, request, True, [1, 0]))
    first, second = recorder._record.batches
    assert first.loader == second.loader and first.indices == [1, 0]


def test_noise_must_be_equal_on_all_ranks_to_be_a_fault():
    job = loading([A], [B])
    assert ranks.check_noise(job, None).status == "not checked"
    job.draws = [RandomDraw(0, "train.py:7", 1), RandomDraw(1, "train.py:7", 2)]
    assert ranks.check_noise(job, None).status == "passed"
    job.draws.append(RandomDraw(1, "train.py:7", 1))
    assert "train.py:7" in ranks.check_noise(job, None).detail


def test_crash_in_the_steps_on_one_rank_is_inconclusive():
    job = simulate(fresh(), 3)[0]
    tolerance = RunTolerance([(job.root, job.root)])
    assert ranks.check_single(job, JobRecords(job.steps, failure="1"), tolerance).inconclusive


@pytest.mark.parametrize("size", [5, 1000, 100_000])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
def test_digest_sees_one_bit_and_estimates_distances(size, dtype):
    first, other = torch.randn(2, size, generator=torch.Generator().manual_seed(size)).to(dtype)
    second = first.clone()
    second[size // 2 :][:1].view(torch.uint8)[0] ^= 1
    assert digest_value(first) == digest_value(first.clone()) != digest_value(second)
    estimate = sketch_distance(digest_all({"": first}), digest_all({"": first + other / 8}))
    assert 0.5 < estimate / float(other.norm() / first.norm() / 8) < 2


@pytest.mark.ci
def test_variables_of_the_callers_are_classified():
    model = torch.nn.Sequential(torch.nn.Linear(3, 2), torch.nn.BatchNorm1d(2))
    decay = torch.optim.lr_scheduler.StepLR(torch.optim.SGD(model.parameters()), 1)  # noqa: F841
    shadow, total, freed = [model[0].weight.detach().clone()], 0.5, torch.ones(9)  # noqa: F841
    freed.untyped_storage().resize_(0)
    values = (lambda: ReachableState(list(model.parameters())))().values
    assert list(values["weights"]) == ["shadow.0"] and "model.1.running_var" in values["buffer"]
    assert "total" in values["sum"] and "decay.last_epoch" in values["scheduler"]
    assert "freed" not in values["variable"]


@pytest.mark.ci
def test_a_dict_of_state_dicts_is_no_copy_of_the_weights():
    model = torch.nn.Sequential(torch.nn.Linear(3, 2), torch.nn.BatchNorm1d(2))
    optimizer = torch.optim.Adam(model.parameters())
    model(torch.rand(4, 3)).sum().backward()
    optimizer.step()
    saved = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
    saved["ema"] = model[0].weight.detach().clone()
    values = (lambda: ReachableState(list(model.parameters())))().values
    assert list(values["weights"]) == ["saved.ema"]
    assert "model.1.running_var" in values["buffer"]
