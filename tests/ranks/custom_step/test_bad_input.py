"""A faulty step or setting gives one error on all ranks."""

import pytest

pytest.importorskip("torch")

from mpidl import checkpoint as ckpt
from mpidl.errors import ConfigError, MpidlError, NumericsError
from tests.ranks.custom_step import runs

pytestmark = [pytest.mark.mpi, pytest.mark.environments("host", "cuda", "rocm"), pytest.mark.slow]


def fails(train, kind, module="Broken", /, **sections):
    with pytest.raises(kind) as caught:
        train(module, **sections)
    assert caught.value.agreed
    return caught.value


@pytest.mark.ci("nan-NumericsError-'ratio'", 'raises-MpidlError-raise KeyError("unknown species")')
@pytest.mark.parametrize(
    ("fault", "kind", "term"),
    [
        ("nan", NumericsError, "'ratio'"),
        ("raises", MpidlError, 'raise KeyError("unknown species")'),
        ("exits", MpidlError, "SystemExit"),
        ("none", ConfigError, "training_step, step "),
        ("lengths", ConfigError, "terms"),
        ("gathers", ConfigError, "step.gather"),
        ("shape", ConfigError, "shape"),
        ("type", ConfigError, "str"),
        ("detached", ConfigError, "gradient"),
        ("name", ConfigError, "'step'"),
    ],
)
def test_a_fault_in_one_micro_batch(train, folder, fault, kind, term):
    assert term in str(fails(train, kind, model={"fault": fault}))
    newest = ckpt.list_checkpoints(folder / "run" / "checkpoints")[0]
    assert ckpt.read_checkpoint(newest).meta.step == runs.STEPS


@pytest.mark.parametrize("fault", ["raises", "none", "lengths", "gathers"])
def test_a_fault_while_other_ranks_run_their_only_backward_pass(train, fault):
    fails(train, MpidlError, model={"fault": fault}, train={"micro_batches": 2})


@pytest.mark.parametrize(("fault", "kind"), [("raises", MpidlError), ("nan", NumericsError)])
@pytest.mark.parametrize("strategy", ["allreduce", "zero"])
def test_other_ranks_do_not_wait_in_a_batch_norm(train, fault, kind, strategy):
    model, sync = {"fault": fault, "norm": True}, {"strategy": strategy}
    error = fails(train, kind, model=model, sync=sync, train={"global_batch": 18})
    assert "step 2" in error.where


@pytest.mark.ci("other norm")
@pytest.mark.parametrize("fault", ["skips norm", "other norm"])
def test_different_batch_norm_layers_are_named(train, fault):
    model = {"fault": fault, "norm": True}
    error = fails(train, ConfigError, model=model, train={"global_batch": 18})
    assert error.setting == "model.synchronized" and "'net.1'" in error.what


def test_a_step_without_a_loss(train):
    assert "loss" in fails(train, ConfigError, "Forgetful", data={"validation": None}).what


@pytest.mark.ci
def test_evaluation_is_tried_before_training(train, folder):
    assert "KeyError" in fails(train, MpidlError, model={"fault": "validation"}).what
    assert not ckpt.list_checkpoints(folder / "run" / "checkpoints")


@pytest.mark.parametrize(
    ("setting", "sections"),
    [
        ("task.best", {"task": {"best": "eror"}}),
        ("loss.name", {"loss": {"name": "mse"}}),
        ("data.mean", {"data": {"mean": 0.0}}),
        ("model.kernels", {"model": {"kernels": "mpidl"}}),
        ("sync.stage", {"sync": {"strategy": "zero", "stage": 3}}),
    ],
)
def test_settings_are_rejected_by_name(train, setting, sections):
    assert fails(train, ConfigError, "Metrics", **sections).setting == setting
