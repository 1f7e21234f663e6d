"""A callback for the transformers Trainer: time-limit stop, exact resume and the report."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator
from functools import cache, partial
from pathlib import Path
from typing import Any

from mpidl.errors import ConfigError
from mpidl.torch.batches.resumable import ResumableLoader
from mpidl.torch.resume.interval import CommitInterval
from mpidl.torch.resume.verification import saving_with_fingerprint
from mpidl.torch.trainers.checkpoints import Method, TrainerCheckpoints, report
from mpidl.torch.trainers.local import LocalState, isolate_worker_seeds, try_resumable

WHERE = "mpidl.torch.add_transformers_callback"


def add_transformers_callback(
    trainer: Any, *, every_minutes: float = 10, every_steps: int = 0, ignore: Collection[str] = ()
) -> None:
    """Make a `transformers.Trainer` stop at the time limit and resume exactly.

    On SIGUSR1 or SIGTERM, all ranks write a checkpoint after the current optimizer step and exit
    with status 75. `train` resumes from the newest complete checkpoint in `output_dir`, if there is
    one. The checkpoints of `save_strategy` resume exactly too.

    Args:
        trainer: A Trainer, or an instance of a subclass.
        every_minutes: Time between checkpoints; 0 disables it.
        every_steps: Number of optimizer steps between checkpoints; 0 disables it.
        ignore: Names of the module's attributes, such as "model.cache", whose changes a restart may
            lose. Without it, changing state that cannot be saved is an error.

    Raises:
        ConfigError: An argument of the Trainer prevents resuming.
    """
    for name in ("save_only_model", "ignore_data_skip", "enable_jit_checkpoint"):
        if getattr(trainer.args, name, False):
            raise ConfigError(f"cannot resume exactly with {name}", where=WHERE, remedy="unset it")
    trainer.train = partial(
        _train, trainer, trainer.train, CommitInterval(every_minutes, every_steps), ignore
    )


def _train(
    trainer: Any,
    original: Method,
    interval: CommitInterval,
    ignore: Collection[str],
    resume_from_checkpoint: Any = None,
    *args: Any,
    **kwargs: Any,
) -> Any:
    folder = Path(trainer.args.output_dir).absolute()
    with TrainerCheckpoints(folder, _is_complete, trainer.args.device, interval) as checkpoints:
        source = checkpoints.newest()
        if source is None and not isinstance(resume_from_checkpoint, bool | None):
            source = Path(resume_from_checkpoint)
        callback = _callback_class()(trainer, checkpoints, source, ignore)
        trainer.args.restore_callback_states_from_checkpoint = True
        trainer.add_callback(callback)
        checkpoints.callback(trainer.remove_callback, callback)
        result = original(source and str(source), *args, **kwargs)
        checkpoints.end()
    return result


def _is_complete(path: Path) -> bool:
    """Return whether the file that the Trainer writes last is complete."""
    try:
        json.loads((path / "trainer_state.json").read_bytes())
    except (OSError, ValueError, RecursionError):
        return False
    return True


@cache
def _callback_class() -> Any:
    from transformers import TrainerCallback

    return type("MpidlCallback", (TransformersHooks, TrainerCallback), {})


class TransformersHooks:
    """The methods of the callback for one call of `Trainer.train`.

    Args:
        source: The checkpoint from which the Trainer resumes, if any.
    """

    def __init__(
        self,
        trainer: Any,
        checkpoints: TrainerCheckpoints,
        source: Path | None,
        ignore: Collection[str],
    ) -> None:
        self._ignore = ignore
        self._trainer, self._checkpoints = trainer, checkpoints
        self._saved = checkpoints.read_rank_state(source) if source else None
        self._batches: Iterator[Any] | None = None
        self._reads_copy = self._is_postponed = self._has_ended = False
        checkpoints.wrap(trainer, "get_batch_samples", self._next_batches)
        checkpoints.wrap(trainer, "get_eval_dataloader", self._evaluation_loader)
        checkpoints.wrap(trainer, "_save_checkpoint", self._save)

    def on_train_begin(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        """Copy the training loader, and restore its position."""
        self._local = LocalState(self._trainer.model, self._checkpoints.warn, self._ignore)
        self._loader = try_resumable(parts["train_dataloader"], self._checkpoints.warn)
        self._checkpoints.begin(
            state.global_step, self._trainer.model, self._saved, self._local.require_savable
        )
        saved = self._saved or {}
        self._has_ended = state.global_step >= state.max_steps or saved.get("stopped_early", False)
        if saved.get("loader") and isinstance(self._loader, ResumableLoader):
            self._loader.load_state_dict(saved["loader"])

    def on_epoch_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Begin an epoch. The Trainer would take another step if the restored run has ended."""
        self._batches = None
        control.should_training_stop |= self._has_ended

    def _next_batches(self, original: Method, batches: Any, *args: Any, **kwargs: Any) -> Any:
        """Read the batches of a step from the copy of the loader, if it is at the right place."""
        if self._saved is not None:
            self._local.restore(self._saved["local"], is_edited=self._checkpoints.is_edited)
            self._saved = None
        if self._has_ended:
            return [], None
        if self._batches is None:
            epoch, fraction = divmod(self._trainer.state.epoch or 0, 1)
            loader, self._batches = self._loader, batches
            self._reads_copy = isinstance(loader, ResumableLoader) and (
                loader.is_in_epoch or not fraction
            )
            if self._reads_copy:
                if hasattr(loader, "set_epoch"):
                    loader.set_epoch(int(epoch))
                self._batches = iter(loader)
        return original(self._batches, *args, **kwargs)

    def _evaluation_loader(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        loader = original(*args, **kwargs)
        isolate_worker_seeds(getattr(loader, "base_dataloader", loader))
        return loader

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Request a checkpoint if one is due."""
        control.should_save = control.should_save and self._checkpoints.may_save(state.global_step)
        if control.should_training_stop:
            return
        control.should_save |= self._checkpoints.is_due(state.global_step)
        # A restart from an epoch's last step would skip the evaluation at the end of that epoch.
        if control.should_save and state.epoch % 1 == 0:
            control.should_save, self._is_postponed = False, True

    def on_epoch_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Request the checkpoint of the epoch's last step."""
        control.should_save = (control.should_save or self._is_postponed) and not self._has_ended
        control.should_save = control.should_save and self._checkpoints.may_save(state.global_step)
        self._is_postponed = False

    def _save(self, original: Method, *args: Any, **kwargs: Any) -> None:
        """Write this rank's state first, since the Trainer then deletes older checkpoints."""
        state, control = self._trainer.state, self._trainer.control
        finished = {"finished": state.epoch % 1 == 0}
        saved = {
            "local": self._local.capture(),
            "loader": self._reads_copy and self._loader.state_dict() | finished,
            "stopped_early": control.should_training_stop and state.global_step < state.max_steps,
        }
        self._checkpoints.write_rank_state(state.global_step, saved)
        with saving_with_fingerprint():
            original(*args, **kwargs)

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Exit if a stop was requested."""
        self._checkpoints.finish(state.global_step)

    def on_log(self, args: Any, state: Any, control: Any, logs: dict[str, Any], **_: Any) -> None:
        """Report the training loss and the evaluation metrics."""
        if "loss" in logs:
            report("train", {name: logs[name] for name in logs.keys() - {"epoch", "learning_rate"}})
        report("validation", {key[5:]: logs[key] for key in logs if key.startswith("eval_")})
