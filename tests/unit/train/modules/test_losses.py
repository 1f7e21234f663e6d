"""Custom losses are normalized over the global batch, or get a warning; their parameters learn."""

import numpy as np
import pytest

import mpidl
from mpidl import checkpoint as ckpt
from mpidl.errors import ConfigError
from mpidl.models.weights import save_weights
from tests.support.raising import raises
from tests.unit.train.modules.runs import store, train

torch = pytest.importorskip("torch")
from tests.unit.train.modules import losses, plain  # noqa: E402  (needs PyTorch)

pytestmark = pytest.mark.slow

EXACT = ("weighted", "ignoring", "selected", "weighted_values", "summed", "sum_per_sample", "pair")


@pytest.fixture
def warnings(monkeypatch):
    texts = []
    monkeypatch.setattr("mpidl.base.log.logger.warning", texts.append)
    return texts


@pytest.mark.ci("ignoring", "Balanced")
@pytest.mark.parametrize("name", [*EXACT, "Balanced", "balanced"])
def test_a_run_equals_pytorch_on_whole_batches(tmp_path, context, warnings, name):
    path = plain.assert_equals_pytorch(tmp_path, context, name)
    assert not warnings
    run = mpidl.load(path)
    y = plain.CLASSES if name in plain.OF_CLASSES else plain.VALUES
    saved = ckpt.read_checkpoint(path).meta.metrics["loss"]
    assert run.evaluate(plain.X, y)["loss"] == pytest.approx(saved, rel=1e-5)
    assert run.module.state_dict().keys() == losses.net().state_dict().keys()


@pytest.mark.parametrize("name", ["Balanced", "selected"])
def test_a_gpu_computes_the_same(tmp_path, context, torch_backend, name):
    plain.assert_equals_pytorch(tmp_path, context, name, backend={"name": torch_backend})


def test_a_rollout_weighs_its_frames_and_trains_the_loss(tmp_path, context):
    series = np.random.default_rng(0).normal(size=(16, 3, 32, 3)).astype(np.float32)
    data = store(tmp_path / "data", context, {"u": series, "label": np.zeros(16, np.int64)})
    sections = {"data": {"train": data}, "model": {"name": "fno"}}
    sections |= {"task": {"name": "rollout", "steps": 2, "dimensions": 1}}
    sections |= {"loss": {"name": f"{losses.__file__}:Balanced"}}
    whole, split = (
        plain.parameters_of(
            train(tmp_path / str(n), context, train={"micro_batches": n}, **sections)
        )
        for n in (1, 4)
    )
    assert whole["loss1.log_variance"][1] != 0
    for name, values in whole.items():
        np.testing.assert_allclose(split[name], values, atol=1e-5)


@pytest.mark.ci("masked")
@pytest.mark.parametrize("name", ["masked", "contrastive", "two_terms", "noisy"])
def test_other_losses_than_means_do_not_depend_on_micro_batches(tmp_path, context, warnings, name):
    sections, results = plain.settings(tmp_path, context, name), []
    for count in (1, 4):
        sections["train"] |= {"max_steps": 1, "micro_batches": count}
        results.append(plain.parameters_of(train(tmp_path / f"run{count}", context, **sections)))
    for key, values in results[0].items():
        np.testing.assert_allclose(results[1][key], values, atol=1e-5)
    assert not warnings


@pytest.mark.slow
def test_a_coupled_loss_stops_a_private_run(tmp_path, context):
    privacy = {"noise": 1.0, "clip": 1.0, "delta": 1e-3}
    sections = plain.settings(tmp_path, context, "contrastive") | {"privacy": privacy}
    with pytest.raises(mpidl.errors.ConfigError, match="loss_per_micro_batch"):
        train(tmp_path / "run", context, **sections)


@pytest.mark.parametrize("frozen", [[], ["dense1"]])
def test_the_loss_of_a_built_in_model_resumes_and_stays_out_of_exports(tmp_path, context, frozen):
    from safetensors.numpy import load_file

    sections = plain.settings(tmp_path, context, "Balanced")
    sections["model"] = {"name": "mlp", "hidden": [5], "frozen": frozen}
    whole = plain.parameters_of(train(tmp_path / "whole", context, **sections))
    first = sections | {"train": sections["train"] | {"max_steps": 2}}
    train(tmp_path / "run", context, **first)
    path = train(tmp_path / "run", context, resume=True, **sections)
    np.testing.assert_equal(plain.parameters_of(path), whole)
    assert whole["loss1.log_variance"][1] != 0
    save_weights(mpidl.load(path).predictor.model, tmp_path / "model.safetensors")
    assert not any("loss" in name for name in load_file(tmp_path / "model.safetensors"))
    sections["model"]["weights"], sections["optim"]["lr"] = str(path), 1e-9
    again = plain.parameters_of(train(tmp_path / "again", context, **sections))
    np.testing.assert_allclose(again["loss1.log_variance"], whole["loss1.log_variance"], atol=1e-6)
    with raises(ConfigError, setting="privacy"):
        train(tmp_path / "private", context, **sections, privacy={"epsilon": 8.0, "clip": 1.0})


def test_fit_takes_functions_and_loss_objects(tmp_path):
    def fit(loss, name):
        settings = {"epochs": 1, "test": None, "verbose": False, "output": tmp_path / name}
        return mpidl.fit(plain.X, plain.CLASSES, model="mlp", loss=loss, **settings)

    of_torch = torch.nn.CrossEntropyLoss(losses.WEIGHTS, label_smoothing=0.1)
    first, second = fit(losses.weighted, "function"), fit(of_torch, "object")
    np.testing.assert_array_equal(first.predict_proba(plain.X), second.predict_proba(plain.X))
    with raises(ConfigError, "loss.py:criterion"):
        fit(losses.balanced, "other")
