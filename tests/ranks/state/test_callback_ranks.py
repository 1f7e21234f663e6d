"""Callbacks and LightningModules on several ranks."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.checkpoint import list_checkpoints, read_checkpoint
from mpidl.config import build_config
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import Source
from mpidl.errors import ConfigError
from mpidl.train.trainer import Trainer
from tests.support.raising import raises
from tests.unit.adapter.lightning_modules import CLASSIFIER

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(2, 3), pytest.mark.slow]


@pytest.fixture
def folder(context: Any, tmp_path: Path) -> Path:
    shared = Path(context.bcast_object(str(tmp_path), str))
    y = np.arange(32) % 3
    x = (np.eye(3)[y] + np.random.default_rng(0).random((32, 3))).astype("f4")
    source = Source(32, lambda low, high: {"x": x[low:high], "y": y[low:high]})
    write_dataset(source, shared / "data", WriteOptions(1), context, lambda count: None)
    return shared


def train(context: Any, folder: Path, *callbacks: Any, output: str = "run", **sections: Any) -> Any:
    tree = {
        "data": {"train": str(folder / "data"), "validation": str(folder / "data")},
        "model": {"name": "mlp", "hidden": [4]},
        "train": {"epochs": 3, "global_batch": 8, "output": str(folder / output)},
    }
    tree["train"]["micro_batches"] = 4  # for the same bits on any number of ranks
    config = build_config(tree | sections, "test")
    trainer = Trainer(config, context, observers=[], callbacks=callbacks)
    try:
        trainer.prepare(auto_resume=True)
        return trainer.run()
    finally:
        trainer.close()


class Steps:
    def __init__(self, fails: str = "", stops: int = 0) -> None:
        self.seen: list[int] = []
        self.fails, self.stops = fails, stops

    def on_step_end(self, run: Any) -> None:
        self.seen.append(100 * run.rank + run.step)
        self._fail("on_step_end", run.step == 6 and run.rank == 1)
        if run.step == self.stops and run.rank == 1:
            run.stop()

    def on_epoch_end(self, run: Any) -> None:
        run.log(type(self).__name__, run.rank + run.epoch)
        self._fail("on_epoch_end", run.step == 8 and run.rank == 1)

    def on_checkpoint(self, run: Any) -> None:
        self._fail("on_checkpoint", run.rank == 1)

    def _fail(self, hook: str, is_due: bool) -> None:
        if hook == self.fails and is_due:
            raise SystemExit("give up")

    def state_dict(self) -> Any:
        return self.seen

    def load_state_dict(self, state: Any) -> None:
        self.seen = state


class Everywhere(Steps):
    all_ranks = True


@pytest.mark.ci("on_step_end-allreduce")
@pytest.mark.parametrize("strategy", ["allreduce", "zero", "local_sgd"])
@pytest.mark.parametrize("hook", ["on_step_end", "on_epoch_end", "on_checkpoint"])
def test_a_failure_on_one_rank_is_raised_on_all_and_resumes(
    context: Any, folder: Path, hook: str, strategy: str
) -> None:
    unbroken = train(context, folder, output="unbroken", sync=strategy)
    with raises(ConfigError, setting="train.callbacks", match="give up") as caught:
        train(context, folder, Steps(), Everywhere(hook), sync=strategy)
    assert caught.value.agreed and caught.value.rank == 1
    on_root, everywhere = Steps(), Everywhere()
    result = train(context, folder, on_root, everywhere, sync=strategy)
    assert everywhere.seen == [100 * context.rank + step for step in range(1, 13)]
    assert on_root.seen == (everywhere.seen if context.is_root else [])
    assert result.quality.loss == unbroken.quality.loss
    assert result.quality.metrics["Steps"] == result.quality.metrics["Everywhere"] == 2


@pytest.mark.core("allreduce")
@pytest.mark.parametrize("strategy", ["allreduce", "gossip"])
def test_one_rank_stops_all_at_its_step(context: Any, folder: Path, strategy: str) -> None:
    result = train(context, folder, Everywhere(stops=5), sync=strategy)
    assert (result.steps, result.stopped) == (5, False)


def test_asynchronous_ranks_agree_at_the_end_of_the_epoch(context: Any, folder: Path) -> None:
    class Failing:
        all_ranks = True

        def on_step_end(self, run: Any) -> None:
            raise KeyError("give up")

    with raises(ConfigError, match="give up"):
        train(context, folder, Failing(), sync="parameter_server")
    assert read_checkpoint(list_checkpoints(folder / "run" / "checkpoints")[0]).meta.step == 4


@pytest.mark.ranks(2)
def test_a_lightning_module_gives_the_bits_of_one_rank(context: Any, folder: Path) -> None:
    pytest.importorskip("lightning")
    text = CLASSIFIER.format(package="lightning")
    context.on_root(lambda: (folder / "job.py").write_text(text), "writing")
    model = {"name": f"{folder}/job.py:Classifier", "schedule": "train_loss"}
    together = train(context, folder, model=model)
    alone = train(context.alone(), folder, output=f"alone{context.rank}", model=model)
    assert together.quality == alone.quality and "auc" in alone.quality.metrics
