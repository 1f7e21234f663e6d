"""`train.validate_every` under every training engine."""

import numpy as np
import pytest

from mpidl import checkpoint as ckpt
from mpidl.config import build_config
from mpidl.sync import STRATEGIES, AsynchronousStrategy
from mpidl.train.observers.events import Observer
from mpidl.train.trainer import Trainer
from tests.ranks.counts import on_ranks
from tests.support.custom_runs import FILE
from tests.support.training.final_test import SETTINGS, folder  # noqa: F401

pytestmark = pytest.mark.mpi
ENGINES = SETTINGS | {
    "ema": {"optim": {"lr": 0.01, "ema": 0.5}},
    "custom step": {"data": {"train": 96, "validation": 8}, "model": {"name": f"{FILE}:Drift"}},
}


class Evaluations(Observer):
    def __init__(self, stop_at):
        self.scores, self.step, self.stop_at = {}, 0, stop_at

    @property
    def stop_requested(self):
        return 0 < self.stop_at <= self.step + 1  # the flag is sent with the next step

    def step_finished(self, record):
        self.step = record.step

    def evaluated(self, record):
        self.scores[record.step] = record.result.loss


@pytest.mark.core("allreduce")
@pytest.mark.slow
@pytest.mark.parametrize("name", [on_ranks(name, 2) for name in ENGINES])
def test_validation_within_epochs(context, folder, name):
    def train(output, *, stop_at=0, resume=False, **settings):
        tree = {
            "data": {split: f"{folder}/{split}" for split in ("train", "validation")},
            "model": {"name": "mlp", "hidden": [8, 8]},
            "task": {"best": "loss"},
            "optim": {"lr": 0.01, "schedule": "constant"},
            **ENGINES[name],
        }
        output = f"{folder}/every/{name}/{output}"
        length = {"epochs": 2, "global_batch": 12, "output": output, "validate_every": 3}
        tree["train"] = tree.get("train", {}) | length | settings
        observer = Evaluations(stop_at)
        trainer = Trainer(build_config(tree, "test"), context, observers=[observer])
        trainer.prepare(resume=resume)
        result = trainer.run()
        trainer.close()
        return (
            observer.scores,
            ckpt.read_checkpoint(ckpt.list_checkpoints(trainer.saver.files.folder)[0]),
            result,
        )

    scores, last, _ = train("whole")
    assert list(scores) == [3, 6, 8, 9, 12, 15, 16]
    best = ckpt.read_checkpoint(last.path.with_name(ckpt.BEST))
    assert best.meta.step == min(scores, key=scores.get)
    if name in STRATEGIES and issubclass(STRATEGIES[name], AsynchronousStrategy):
        return

    # A job is stopped before the evaluation of step 3, and the next ends after that of step 9.
    early, _, stopped = train("parts", stop_at=3)
    assert stopped.stopped and stopped.steps not in early
    first, _, _ = train("parts", resume=True, max_steps=9)
    second, resumed, _ = train("parts", resume=True)
    assert early | first | second == scores
    _, unevaluated, _ = train("never", validate_every=0)
    for other in resumed, unevaluated:
        np.testing.assert_array_equal(other.buffers["parameters"], last.buffers["parameters"])

    assert best.meta.step == 3  # the validation loss only rises
    assert train("patient", patience=1)[2].steps == 6
    assert train("patient", patience=1, resume=True)[2].steps == 6
