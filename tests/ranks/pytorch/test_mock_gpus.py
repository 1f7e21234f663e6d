"""Custom datasets give built-in models the CPU's results on mock GPUs."""

from pathlib import Path

import numpy as np
import pytest

pytest.importorskip("torch")

from mpidl import checkpoint as ckpt
from tests.ranks.gpus import fresh_gpus
from tests.ranks.large.runs import assert_same
from tests.support import custom_runs

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(1, 2)]
GPU = {"backend": {"name": "cupy"}}


@pytest.fixture
def train(context, tmp_path):
    """Return a function that trains a run, and returns its checkpoint and loss."""
    folder = context.bcast_object(tmp_path, Path)

    def run(name, **sections):
        tree = custom_runs.settings(folder / name, "Images", "mlp", **sections)
        loss = custom_runs.train(tree, context)[1]
        return ckpt.list_checkpoints(folder / name / "checkpoints")[0], loss

    return run


@pytest.mark.slow
def test_custom_dataset(train):
    expected, expected_loss = train("cpu", train={"micro_batches": 4})
    with fresh_gpus("devices=8,seed=7"):
        actual, loss = train("gpu", train={"micro_batches": 4}, **GPU)
    assert_same(expected, actual, 1e-5)
    np.testing.assert_allclose(loss, expected_loss, rtol=1e-4)


@pytest.mark.ci
def test_gpus_use_one_micro_batch_by_default(train):
    with fresh_gpus("devices=8,seed=7"):
        default = train("default", train={"micro_batches": None}, **GPU)[0]
        explicit = train("explicit", train={"micro_batches": 1}, **GPU)[0]
    assert ckpt.read_checkpoint(default).meta.config["train"]["micro_batches"] == 1
    assert_same(default, explicit, 0)
