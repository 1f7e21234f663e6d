"""Input normalization per channel and from a pretrained model, and warnings about such models."""

import json
import zlib
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

from mpidl.base.usercode.stored_models import StoredFile, StoredModel
from mpidl.cli.main import main
from mpidl.config import build_config
from mpidl.errors import CheckpointError, ConfigError
from mpidl.models.weights import save_weights
from tests.support.custom_runs import FILE, start
from tests.support.raising import raises

IMAGES = np.random.default_rng(0).integers(0, 256, (8, 4, 4, 3), np.uint8)


@pytest.fixture
def normalize(tmp_path, monkeypatch, context):
    monkeypatch.chdir(tmp_path)
    np.savez("a.npz", x=IMAGES, y=np.arange(8) % 2)
    assert main(["shard", "a.npz", "--out", "data"]) == 0

    def train(output="run", weights=None, **data):
        model = {"name": "mlp", "hidden": [2], "weights": weights}
        tree = {"data": {"train": "data", **data}, "model": model}
        tree["train"] = {"output": output, "global_batch": 8}
        with closing(start(tree, context)) as trainer:
            trainer.run()
            save_weights(trainer.parts.model, "model.safetensors")
            return trainer.parts.feed.inputs.features({"x": IMAGES}).copy()

    return train


@pytest.mark.core("mean0-std0")
@pytest.mark.ci
@pytest.mark.parametrize(("mean", "std"), [([1, 2, 3], [4, 5, 6]), (1, [4, 5, 6]), ([1, 2, 3], 4)])
def test_mean_and_std_per_channel(normalize, mean, std):
    expected = (IMAGES - np.float64(mean)) / std
    np.testing.assert_allclose(normalize(mean=mean, std=std), expected, atol=1e-4)
    with raises(ConfigError, setting="data.mean"):
        normalize(mean=[1, 2], std=std)


@pytest.mark.ci
def test_timm_weights_keep_their_normalization(normalize):
    by_dataset = normalize()
    declared = {"mean": [0.1, 0.2, 0.3], "std": [0.5, 0.25, 1]}
    Path("config.json").write_text(json.dumps({"pretrained_cfg": declared}))
    expected = (IMAGES / 255 - declared["mean"]) / declared["std"]
    np.testing.assert_allclose(normalize(weights="model.safetensors"), expected, atol=1e-5)
    np.testing.assert_allclose(
        normalize("next", "run/checkpoints/step-00000001.h5"), expected, atol=1e-5
    )
    np.testing.assert_array_equal(
        normalize(weights="model.safetensors", normalize="field"), by_dataset
    )


def test_no_false_warnings_for_a_pretrained_module(tmp_path, context, capsys):
    pytest.importorskip("torch")
    tree = {"data": {"train": 4}, "model": {"name": f"{FILE}:Drift", "frozen": ["body.bias"]}}
    tree["train"] = {"global_batch": 2, "micro_batches": 2, "output": str(tmp_path)}
    notes = []
    build_config(tree, "test", note=notes.append)
    assert not notes
    with closing(start(tree, context)) as trainer:
        trainer.run()
    assert "warning" not in capsys.readouterr().err


@pytest.mark.parametrize(
    "file",
    [
        *(StoredFile(name, zlib.compress(b"{}"), 2) for name in ("../config.json", "code.py")),
        StoredFile("config.json", zlib.compress(b"{}"), 1 << 30),
        StoredFile("config.json", zlib.compress(b"{}")[:-1], 2),
    ],
)
def test_invalid_stored_files_are_rejected(file):
    with raises(CheckpointError):
        StoredModel((file,)).unpack()
