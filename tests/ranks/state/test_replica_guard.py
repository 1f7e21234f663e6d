"""A run stops when its replicas differ, before it saves them."""

from pathlib import Path

import numpy as np
import pytest

from mpidl.checkpoint import list_checkpoints
from mpidl.config import build_config
from mpidl.errors import NumericsError
from mpidl.train.observers.events import Observer
from mpidl.train.step import guard
from mpidl.train.trainer import Trainer
from tests.support.raising import raises
from tests.support.training.resume import folder as folder

pytestmark = pytest.mark.mpi
TENSOR = "dense2.weight"


class Corruption(Observer):
    """Scales a tensor on the last rank after a step."""

    def __init__(self, trainer, step, factor):
        self.trainer, self.step, self.factor = trainer, step, factor

    def step_finished(self, record):
        context, parameters = self.trainer.context, self.trainer.parts.model.parameters
        if record.step == self.step and context.rank == context.size - 1:
            parameters.value(TENSOR)[...] *= np.float32(self.factor)


def train(context, folder, step, factor=1 + 1e-6, **sections):
    tree = {
        "data": {"train": f"{folder}/data"},
        "model": {"name": "mlp", "hidden": [8]},
        "train": {"max_steps": 6, "global_batch": 12, "output": f"{folder}/run"},
    }
    trainer = Trainer(build_config(tree | sections, "test"), context, observers=[])
    trainer.observers.append(Corruption(trainer, step, factor))
    trainer.prepare(overwrite=True)
    try:
        return trainer.run()
    finally:
        trainer.close()


@pytest.mark.core("1-3")
@pytest.mark.ci
@pytest.mark.parametrize(("corrupted", "noticed"), [(1, guard.EARLY_STEP), (5, 6)])
def test_differing_replicas_stop_the_run_before_a_checkpoint(context, folder, corrupted, noticed):
    with raises(NumericsError, match=f"step {noticed}", where=TENSOR, agreed=True):
        train(context, folder, corrupted)
    assert not list_checkpoints(Path(folder, "run", "checkpoints"))


@pytest.mark.core("local_sgd")
@pytest.mark.slow
@pytest.mark.parametrize(
    "strategy",
    ["local_sgd", "gossip", "async_gossip", "hogwild", "parameter_server", "one_sided_server"],
)
def test_strategies_whose_replicas_may_differ_raise_no_alarm(context, folder, strategy):
    assert train(context, folder, 1, sync={"strategy": strategy}).steps == 6


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["parameter_server", "one_sided_server", "hogwild", "gossip"])
def test_dynamic_parameters_raise_no_alarm(context, folder, strategy, capsys):
    pytest.importorskip("torch")
    model = {"name": "tests.unit.adapter.dynamic_modules:Scheduled", "unfreezes": False}
    train(context, folder, None, model=model, sync={"strategy": strategy})
    warned = context.allgather_object("torch1.rare.bias" in capsys.readouterr().err, bool)
    assert any(warned) == (strategy == "parameter_server")


def test_different_hardware_may_differ_by_rounding_only(context, folder, monkeypatch):
    monkeypatch.setattr(guard, "_cpu_model", lambda: f"CPU {context.rank}")
    assert train(context, folder, 1).steps == 6
    with raises(NumericsError, where=TENSOR, agreed=True):
        train(context, folder, 1, factor=1.1)


@pytest.mark.slow
@pytest.mark.ranks(4)
def test_all_pipeline_stages_raise_the_error_of_one(context, folder):
    with raises(NumericsError, location=TENSOR, agreed=True):
        train(context, folder, 1, parallel={"pipeline": 2})
