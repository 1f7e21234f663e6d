"""A custom step equals one process on the global batch, on any ranks and after a resume."""

import copy
from functools import partial

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from mpidl.errors import ConfigError  # noqa: E402
from tests.gpu import mock_torch  # noqa: E402
from tests.ranks.custom_step import runs  # noqa: E402

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.ranks(2, 3, 4),
    pytest.mark.environments("host", "cuda", "rocm"),
    pytest.mark.slow,
]
EXACT = ["Forces", "Chained", "make_job", "Contrastive", "Ignoring"]
SPLIT = {"micro_batches": 4}  # gives the same bits on 1, 2 and 4 ranks


def check_against_one_rank(run, context, folder, module):
    def check():
        run.check_same_bits(runs.Run(context.alone(), folder, module, "alone", train=SPLIT))

    if context.size in (2, 4) and not mock_torch.mode:  # NCCL sums in another order
        context.on_root(check, "training on one rank")


@pytest.mark.ci("Forces", "Chained")
@pytest.mark.parametrize("module", EXACT)
def test_equals_the_whole_batch_and_one_rank(train, context, folder, module):
    run = train(module, train=SPLIT)
    run.check_against_pytorch()
    check_against_one_rank(run, context, folder, module)


@pytest.mark.parametrize("module", ["Weighted", "Chained"])
@pytest.mark.parametrize(
    "sync", [{"strategy": "zero", "stage": 2}, {"overlap": "layers", "bucket_mib": 1e-5}]
)
def test_strategies_that_send_during_backward(train, module, sync):
    train(module, sync=sync).check_against_pytorch()


@pytest.mark.parametrize("module", ["Weighted", "Chained"])
@pytest.mark.parametrize("bucket_mib", [0, 1e-5])
def test_zero_stage_3(train, module, bucket_mib):
    sections = {"sync": {"strategy": "zero", "stage": 3, "bucket_mib": bucket_mib}}
    sections |= {"data": {"validation": None}} if module == "Chained" else {}
    train(module, **sections).check_against_pytorch()


@pytest.mark.ci
def test_batch_norm_spans_ranks_without_samples(train):
    run = train("Normalized", train={"micro_batches": 1})
    expected = run.check_against_pytorch().net[2]
    torch.testing.assert_close(run.layer.module.net[2].running_var.cpu(), expected.running_var)


@pytest.mark.ranks(2)
def test_a_compiled_step_gathers(train, monkeypatch):
    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend="aot_eager"))
    train("Contrastive", model={"compile": True}, data={"validation": None}).check_against_pytorch()


def test_functional_batch_norm(train):
    train("Functional", train={"micro_batches": 1}).check_against_pytorch()


@pytest.mark.parametrize("module", ["Unweighted", "Weighted", "Forces", "Contrastive", "Random"])
def test_only_a_loss_that_depends_on_the_split_stops(train, module):
    settings = {"global_batch": 16, "max_steps": 1, "micro_batches": 2}
    if module == "Unweighted":
        with pytest.raises(ConfigError, match="sum, count"):
            train(module, train=settings, data={"validation": None})
        settings["loss_per_micro_batch"] = True
    assert train(module, "accepted", train=settings, data={"validation": None}).result.steps == 1


@pytest.mark.parametrize("strategy", ["local_sgd", "hogwild"])
def test_strategies_without_a_global_batch(train, strategy):
    run = train("Forces", sync={"strategy": strategy}, optim={"lr": 0.02, "momentum": 0})
    assert run.evaluations[-1]["loss"] < run.evaluations[0]["loss"]
    with pytest.raises(ConfigError) as caught:
        train("Contrastive", "gathers", sync={"strategy": strategy}, optim={"momentum": 0})
    assert caught.value.setting == "sync.strategy"


def test_random_numbers_depend_on_neither_ranks_nor_resuming(train, context, folder):
    run = train("Random", train=SPLIT)
    check_against_one_rank(run, context, folder, "Random")
    train("Random", "cut", train=SPLIT | {"max_steps": 4})
    run.check_same_bits(train("Random", "cut", resume=True))


def test_repeated_passes_and_the_trial_leave_no_trace(train, context):
    sections = {"train": {"global_batch": 18, "epochs": 3, "micro_batches": 4}}
    run = train("Stateful", data={"validation": None}, **sections)
    assert run.layer.module.calls == 3 * -(-4 // context.size)
    sections["train"]["epochs"] = 1
    tried = train("Stateful", "tried", **sections)
    assert tried.steps == run.steps[:1]


@pytest.mark.core
def test_terms_are_logged_and_evaluated(train, context, folder):
    task = {"best": "epoch_index", "maximize": ["epoch_index"]}
    run = train("Metrics", task=task)
    for rows, (_, terms) in zip(runs.global_batches(), run.steps, strict=True):
        assert terms == pytest.approx(
            {"ids/mean": np.mean(rows)} | ({"first": 7} if 0 in rows else {})
        )
    errors = run.check_against_pytorch().errors(runs.batch_of(slice(None))).detach()
    expected = [errors.mean().item(), errors.median().item()]
    last = run.evaluations[-1]
    assert [last["error"], last["median"]] == pytest.approx(expected, 1e-4)
    assert last["batch"] == (16 * 8 + 2 * 2) / 18
    assert run.result.quality.score == last["epoch_index"] == runs.EPOCHS - 1
    assert run.evaluations[0]["noise"] == last["noise"]
    again = train("Metrics", task=task, resume=True)  # without a validation loss
    assert again.result.quality.metrics == run.result.quality.metrics


@pytest.mark.core
def test_each_sample_is_validated_if_the_ranks_do_not_divide_the_micro_batches(train):
    """The 18 samples form 5 or 7 micro-batches, for 2, 3 and 4 ranks."""
    settings = {"global_batch": 16, "micro_batches": 4, "epochs": 1}
    run = train("Metrics", task={"best": "error"}, train=settings)
    module = copy.deepcopy(run.layer.module).cpu()
    errors = module.errors(runs.batch_of(slice(None))).detach()
    assert run.evaluations[-1]["error"] == pytest.approx(errors.mean().item(), 1e-4)
    assert run.evaluations[-1]["batch"] == (16 * 16 + 2 * 2) / 18


def test_epoch_means_of_terms_survive_a_resume(train):
    data = {"validation": None}
    train("Metrics", data=data, train={"max_steps": 4})
    metrics = train("Metrics", data=data, resume=True).result.quality.metrics
    assert metrics == {"first": 7, "ids/mean": pytest.approx(8.5)}
