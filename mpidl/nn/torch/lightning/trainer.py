"""What a LightningModule gets as `self.trainer`: the position of `step.current()`."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from typing import Any

from mpidl import step
from mpidl.errors import ConfigError

TRAINER_ATTRIBUTES: Mapping[str, Callable[[step.StepContext], Any]] = {
    "global_step": lambda at: at.step,
    "current_epoch": lambda at: at.epoch,
    "max_epochs": lambda at: at.epochs,
    "max_steps": lambda at: at.total_steps,
    "estimated_stepping_batches": lambda at: at.total_steps,
    "num_training_batches": lambda at: at.epoch_steps,
    "accumulate_grad_batches": lambda at: 1,  # a step is a whole global batch
    "is_last_batch": lambda at: at.split == "train" and at.batch + 1 == at.epoch_steps,
    "training": lambda at: at.split == "train",
    "validating": lambda at: at.split == "validation",
    "testing": lambda at: at.split == "test",
    "evaluating": lambda at: at.split in ("validation", "test"),
    "predicting": lambda at: at.split == "predict",
    "sanity_checking": lambda at: False,
    "global_rank": lambda at: at.rank,
    "is_global_zero": lambda at: at.rank == 0,
    "world_size": lambda at: at.ranks,
    "progress_bar_callback": lambda at: None,  # for `self.print`
}
_REMEDIES = {
    "logger": 'use self.log, and train.callbacks = ["mlflow"] or ["wandb"]',
    "all_gather": "use mpidl.step.gather, which concatenates over the global batch",
    "optimizers": "remove it: mpidl steps the optimizer and logs its learning rate",
    "datamodule": "pass the values that the module needs as options of [model]",
}


def unsupported(what: str, where: str, remedy: str = "") -> ConfigError:
    """Return the error for a feature of Lightning that mpidl lacks.

    Args:
        what: The feature as the user writes it, such as "self.trainer.strategy".
    """
    remedy = remedy or _REMEDIES.get(what.rpartition(".")[2], "")
    return ConfigError(
        f"mpidl does not support {what}",
        where=where,
        setting="model.name",
        remedy=remedy or "remove it; docs/reference/lightning.md lists what is supported",
    )


class TrainerView:
    """Has the supported attributes of Lightning's Trainer, and rejects all others by name."""

    __slots__ = ()  # no state, so checkpoints have nothing to save of it

    def __getattr__(self, name: str) -> Any:
        if name in TRAINER_ATTRIBUTES:
            return TRAINER_ATTRIBUTES[name](step.current())
        if name.startswith("__"):
            raise AttributeError(name)
        caller = sys._getframe(1).f_code
        raise unsupported(f"self.trainer.{name}", f"{caller.co_filename}, {caller.co_name}")

    def __bool__(self) -> bool:
        """Be false outside a run, so that methods such as `to_onnx` act as without a Trainer."""
        at = step.current()
        return bool(at.total_steps or at.step)
