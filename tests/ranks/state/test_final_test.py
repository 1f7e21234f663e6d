"""The final test uses the best checkpoint under every strategy, as one process evaluates it."""

from __future__ import annotations

import pytest

from mpidl import checkpoint as ckpt
from mpidl.assembly.build import build_loss
from mpidl.assembly.evaluate import evaluate
from mpidl.config import build_config
from mpidl.data import Reader
from mpidl.inference.predict import Predictor
from mpidl.train.trainer import Trainer
from tests.ranks.counts import on_ranks
from tests.support.training.final_test import (
    SETTINGS,
    folder,  # noqa: F401
)

pytestmark = pytest.mark.mpi


# With 4 ranks, one rank has no test sample, and model-parallel groups have replicas
RANKS = {
    "allreduce": (1, 2, 4),
    "parameter_server": (2, 3),
    "zero 3": (2, 4),
    "one bucket": (2,),
    "tensor": (2, 4),
    "pipeline": (2, 4),
}


@pytest.mark.core("bfloat16")
@pytest.mark.slow
@pytest.mark.parametrize("name", [on_ranks(name, *RANKS.get(name, (2,))) for name in SETTINGS])
def test_the_final_test_equals_an_evaluation_of_the_best_checkpoint(context, folder, name):
    settings = SETTINGS[name]
    tree = {
        "data": {split: f"{folder}/{split}" for split in ("train", "validation", "test")},
        "model": {"name": "mlp", "hidden": [8, 8]},
        "task": {"best": "loss"},
        "optim": {"lr": 0.01, "schedule": "constant"},
        **settings,
    }
    output = f"{folder}/runs/{name}"
    tree["train"] = {"epochs": 3, "global_batch": 24, "output": output} | settings.get("train", {})
    trainer = Trainer(build_config(tree, "test"), context, observers=[])
    trainer.prepare()
    result = trainer.run()
    trainer.close()

    predictor = Predictor(output, context.alone())
    assert predictor.path.name == ckpt.BEST
    assert result.test.checkpoint_step == predictor.meta.step < result.steps
    loss = build_loss(predictor.config.loss, predictor.task, predictor.ops)
    with Reader(f"{folder}/test") as reader:
        expected = evaluate(predictor.model, loss, predictor.inputs, reader, context.alone())
    assert result.test.quality.samples == 3
    tolerance = 2e-2 if name == "bfloat16" else 1e-4
    assert result.test.quality.loss == pytest.approx(expected.loss, rel=tolerance)
