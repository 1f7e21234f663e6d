"""The final test uses the best checkpoint under every strategy, as one process evaluates it."""

from __future__ import annotations

import numpy as np
import pytest

from mpidl import checkpoint as ckpt
from mpidl.config import build_config
from mpidl.data import Reader
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import Source
from mpidl.inference.predict import Predictor
from mpidl.modeling.build import build_loss
from mpidl.modeling.evaluate import evaluate
from mpidl.sync import STRATEGIES
from mpidl.train.trainer import Trainer
from tests.ranks.counts import on_ranks

pytestmark = pytest.mark.mpi
SETTINGS = {name: {"sync": {"strategy": name}} for name in STRATEGIES} | {
    "zero 3": {"sync": {"strategy": "zero", "stage": 3, "bucket_mib": 0.001}},
    "bfloat16": {"train": {"precision": "bfloat16"}},
    "batch norm": {"model": {"name": "resnet", "size": "tiny"}},
    "tensor": {"parallel": {"tensor": 2}},
    "pipeline": {"parallel": {"pipeline": 2}},
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """The validation labels are flipped, so that the last checkpoint is not the best."""
    from mpidl.comm.context import init

    context = init()
    folder = context.on_root(lambda: str(tmp_path_factory.mktemp("splits")), "making it", str)
    rng = np.random.default_rng(0)
    for split, count in {"train": 96, "validation": 24, "test": 3}.items():
        label = np.arange(count) % 2
        image = rng.normal(label[:, None, None], 1, (count, 8, 8)).astype("f4")
        arrays = {"image": image, "label": 1 - label if split == "validation" else label}
        source = Source(count, lambda a, b, all=arrays: {k: v[a:b] for k, v in all.items()})
        path = tmp_path_factory.getbasetemp().joinpath(folder, split)
        write_dataset(source, path, WriteOptions(1), context, lambda count: None)
    return folder


# With 4 ranks, one rank has no test sample, and model-parallel groups have replicas
RANKS = {
    "allreduce": (1, 2, 4),
    "parameter_server": (2, 3),
    "zero 3": (2, 4),
    "tensor": (2, 4),
    "pipeline": (2, 4),
}


@pytest.mark.quick("bfloat16")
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
