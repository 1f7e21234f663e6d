"""`mpidl check` passes exact jobs, and finds planted faults and their causes."""

from pathlib import Path

import pytest

from mpidl.check.job import check_job
from mpidl.config import load_on_root
from mpidl.optim import AdamW
from tests.support.jobs.small_run import CONFIG, blobs, write

pytestmark = [pytest.mark.mpi, pytest.mark.slow]
MODELS = Path(__file__).with_name("models.py")
EXACT = dict.fromkeys(("ranks", "resume", "reload", "evaluation"), "passed")
IGNORED = 'checkpoint.ignore=["calls"]'
ONE_PASS = "train.micro_batches=1"


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    from mpidl.comm.context import init

    context = init()
    folder = context.on_root(lambda: tmp_path_factory.mktemp("check"), "making a folder", Path)
    write(folder / "train", blobs(60, 0))
    write(folder / "test", blobs(20, 1), 1)
    built_in = CONFIG.format(folder=folder)
    module = built_in.replace("channels = [4, 8]\nhidden = [16]\n", "")
    if context.is_root:
        (folder / "built-in.toml").write_text(built_in)
        (folder / "module.toml").write_text(module.replace('"cnn"', f'"{MODELS}:Net"'))
    context.barrier()
    return folder


@pytest.fixture
def check(folder, context):
    def run(*settings, job="module"):
        if job == "module":
            pytest.importorskip("torch")
        before = sorted(folder.iterdir())
        config, ranks = load_on_root(context, folder / f"{job}.toml", settings)
        report = check_job(config, ranks)
        context.barrier()
        assert sorted(folder.iterdir()) == before
        findings = {row.name: row.finding for row in report.rows}
        assert report.has_failures == ("failed" in statuses(findings).values())
        return findings

    return run


def statuses(findings):
    return {name: finding.status for name, finding in findings.items()}


@pytest.mark.ci("allreduce")
@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize(
    "settings",
    [(), ("sync.strategy=zero", "sync.stage=3", "optim.name=adam", "optim.clip_norm=0.1")],
    ids=["allreduce", "zero"],
)
def test_built_in_model_passes_without_a_pytorch_row(check, settings):
    assert statuses(check(*settings, job="built-in")) == EXACT


def test_pipeline_passes(check):
    assert statuses(check("parallel.pipeline=2", job="built-in")) == EXACT


@pytest.mark.parametrize(
    ("setting", "advice"),
    [
        ("sync.compression=topk", "sync.compression"),
        ("sync.strategy=local_sgd", "sync.strategy"),
        ("sync.compression=sign sync.recipe=true", "sync.compression"),
    ],
)
def test_inexact_strategy_is_named(check, setting, advice):
    findings = check(*setting.split(), job="built-in")
    assert statuses(findings) == EXACT | {"ranks": "failed"}
    assert [text.split()[0] for text in findings["ranks"].settings] == [advice]


def test_asynchronous_strategy_is_not_shown_as_passed(check):
    findings = check("sync.strategy=hogwild", job="built-in")
    assert statuses(findings) == EXACT | {"ranks": "not checked", "resume": "not checked"}


def test_module_with_dropout_passes(check):
    findings = check("model.dropout=0.3", "optim.weight_decay=0.01", "optim.clip_norm=0.5")
    assert statuses(findings) == EXACT | {"pytorch": "passed"}
    assert "fixed" in findings["pytorch"].detail and "replayed" in findings["ranks"].detail


def test_frozen_parameters_with_zero_stage_3_pass(check):
    findings = check('model.frozen=["conv"]', "sync.strategy=zero", "sync.stage=3")
    assert statuses(findings) == EXACT | {"pytorch": "passed"}


def test_rounding_in_a_deep_batch_norm_network_is_no_difference(check):
    findings = check(f"model.name={MODELS}:Deep", "optim.name=adam", ONE_PASS)
    assert statuses(findings) == EXACT | {"pytorch": "passed"}


def test_converted_module_is_compared_with_the_original(check):
    findings = check(f"model.name={MODELS}:plain", "model.kernels=mpidl", ONE_PASS)
    assert statuses(findings) == EXACT | {"pytorch": "passed"}


def test_weighted_loss_with_a_parameter_passes(check):
    findings = check(f"loss.name={MODELS}:Tempered")
    assert statuses(findings) == EXACT | {"pytorch": "passed"}


def test_state_that_advances_per_micro_batch(check):
    findings = check("model.fault=state", "train.micro_batches=4")
    for finding in (findings["pytorch"], findings["ranks"]):
        assert (finding.difference.step, finding.difference.tensor) == (1, "scale")
        assert "state" in finding.cause and finding.settings == ("train.micro_batches = 1",)


@pytest.mark.ci
def test_loss_that_is_not_a_mean(check):
    assert statuses(check(f"loss.name={MODELS}:root_entropy")) == EXACT | {"pytorch": "passed"}
    findings = check(f"loss.name={MODELS}:root_entropy", "train.loss_per_micro_batch=true")
    assert statuses(findings) == EXACT | {"pytorch": "failed"}
    assert findings["pytorch"].difference.quantity == "gradient"
    assert "mean" in findings["pytorch"].cause and not findings["pytorch"].settings


def test_output_that_depends_on_other_samples(check):
    finding = check("model.fault=mixing")["pytorch"]
    assert finding.status == "failed" and "other samples" in finding.cause


def test_unsynchronized_batch_norm(check):
    findings = check("model.norm=true", "model.synchronized=false", ONE_PASS)
    for finding in (findings["pytorch"], findings["ranks"]):
        assert finding.difference.tensor == "norm.running_mean"
        assert finding.settings == ("model.synchronized = true",)


def test_unseeded_random_numbers(check):
    findings = check("model.fault=unseeded")
    assert findings["resume"].status == "failed" and "unseeded" in findings["resume"].cause
    assert "passed" not in (findings["pytorch"].status, findings["ranks"].status)


def test_state_that_is_not_saved(check):
    # In a short batch a rank may have no samples, and its counter would fall behind.
    findings = check("model.fault=unsaved", IGNORED, ONE_PASS, "data.drop_last=true")
    assert statuses(findings) == EXACT | {"pytorch": "passed", "resume": "failed"}
    assert findings["resume"].difference.step == 3


@pytest.mark.parametrize(("fault", "status"), [("jitter", "passed"), ("jitter+unsaved", "failed")])
def test_nondeterministic_kernels_set_the_tolerance(check, fault, status):
    settings = ONE_PASS, "data.drop_last=true", "optim.name=adam"
    findings = check(f"model.fault={fault}", *settings, *[IGNORED] * ("unsaved" in fault))
    assert statuses(findings) == EXACT | {"pytorch": "passed", "resume": status}


def test_reloaded_model_that_predicts_something_else(check):
    findings = check("model.fault=reload")
    assert statuses(findings) == EXACT | {"pytorch": "passed", "reload": "failed"}


def test_evaluation_that_fails(check):
    assert check("model.fault=evaluation")["evaluation"].status == "failed"


def test_wrong_weight_decay_in_the_optimizer(check, monkeypatch):
    monkeypatch.setattr(AdamW, "decoupled", False)
    findings = check("optim.name=adamw", "optim.weight_decay=0.01")
    assert statuses(findings) == EXACT | {"pytorch": "failed"}
    assert findings["pytorch"].difference.quantity == "update"


def test_random_numbers_that_cannot_be_disabled_are_not_shown_as_passed(check):
    finding = check("model.fault=numpy")["pytorch"]
    assert finding.status == "not checked" and "numpy.random" in finding.detail


def test_a_batch_norm_that_is_rarely_skipped_is_found(check):
    finding = check("model.norm=true", "model.fault=depth", "train.epochs=20", ONE_PASS)["ranks"]
    assert finding.status == "failed" and "model.synchronized" in finding.remedy


@pytest.mark.ci("numpy")
@pytest.mark.parametrize("fault", ["numpy", "mixing"])
def test_one_pass_per_rank_is_checked_as_strictly(check, fault):
    findings = statuses(check(f"model.fault={fault}"))
    assert findings["pytorch"] == {"numpy": "not checked", "mixing": "failed"}[fault]
    assert findings["ranks"] == findings["resume"] == "passed"
