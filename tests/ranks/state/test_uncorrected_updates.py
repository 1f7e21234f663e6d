"""A resumed asynchronous run keeps the update rule with which it began."""

import pytest

import mpidl
from mpidl.config import build_config
from tests.support.training.final_test import folder  # noqa: F401

pytestmark = [pytest.mark.mpi, pytest.mark.ci]


@pytest.mark.core("True")
@pytest.mark.parametrize("is_old", [False, True])
def test_only_new_runs_are_corrected(context, folder, is_old):
    def train(epochs):
        tree = {
            "data": {"train": f"{folder}/train"},
            "model": {"name": "mlp", "hidden": [8]},
            "sync": {"strategy": "parameter_server"},
            "train": {"epochs": epochs, "global_batch": 12, "output": f"{folder}/old-{is_old}"},
        }
        trainer = mpidl.Trainer(build_config(tree, "test"), context, observers=[])
        trainer.prepare(auto_resume=True)
        if is_old and epochs == 1:
            trainer.parts.strategy._corrections.is_enabled = False
        trainer.run()
        trainer.close()
        return trainer.parts.strategy._corrections.is_enabled

    train(1)
    assert train(2) == train(3) == (not is_old)
