"""The runs that make one pass per rank by default."""

import numpy as np
import pytest

import mpidl
from mpidl import checkpoint as ckpt
from mpidl.config import build_config
from mpidl.models.weights.safetensors import save_tensors
from mpidl.train.micro_batches import plan_micro_batches
from tests.unit.train.modules.runs import store, train


@pytest.mark.parametrize(
    ("settings", "count"),
    [
        ({}, 1),
        ({"train": {"micro_batches": 4}}, 4),
        ({"parallel": {"pipeline": 2}}, 4),
        ({"privacy": {"epsilon": 1.0, "clip": 1.0}}, 4),
        ({"model": {"name": "mlp", "weights": "best.h5"}}, 4),
    ],
)
def test_the_planned_count(settings, count):
    config = build_config({"data": {"train": "data"}} | settings, "test")
    assert plan_micro_batches(config, on_gpus=False).train.micro_batch_count == count


@pytest.mark.parametrize(("first", "count"), [({"micro_batches": 4}, 4), ({}, 1)])
def test_a_resumed_run_keeps_its_count_and_its_bits(tmp_path, context, first, count):
    x = np.random.default_rng(0).normal(size=(48, 5)).astype("f4")
    data = store(tmp_path / "data", context, {"x": x, "label": np.arange(48) % 3})
    sections = {"data": {"train": data}, "model": {"name": "mlp"}}
    train(tmp_path / "cut", context, train={"max_steps": 1} | first, **sections)
    paths = [
        train(tmp_path / "cut", context, resume=True, **sections),
        train(tmp_path / "set", context, train={"micro_batches": count}, **sections),
    ]
    values = [ckpt.read_checkpoint(path).buffers["parameters"] for path in paths]
    np.testing.assert_array_equal(*values)


@pytest.mark.ci
def test_the_initial_weights_of_an_instance_are_no_fine_tuning(tmp_path):
    module = pytest.importorskip("torch").nn.Linear(5, 3)
    x = np.random.default_rng(0).normal(size=(48, 5)).astype("f4")
    mpidl.fit(x, np.arange(48) % 3, model=module, epochs=1, output=tmp_path / "a")
    config = ckpt.read_checkpoint(ckpt.list_checkpoints(tmp_path / "a/checkpoints")[0]).meta.config
    assert config["model"]["weights"] and config["train"]["micro_batches"] == 1


def test_a_digest_in_the_name_of_pretrained_weights_means_nothing(tmp_path):
    pytest.importorskip("safetensors")
    path = tmp_path / "resnet-0676ba61c3d2.safetensors"
    save_tensors({"weight": np.ones(2, "f4")}, path, {})
    test_the_planned_count({"model": {"name": "mlp", "weights": str(path)}}, 4)
