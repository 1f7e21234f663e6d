"""A callback for Lightning's Trainer: time-limit stop, exact mid-epoch resume and the report.

No hook of Lightning runs between two batches, after validation and before the next fetch. The
callback therefore wraps `advance` of the epoch loop, and both saves and restores at its start.
Restoring the loop's counters there also bypasses Lightning's own handling of restarts, which skips
or repeats validation runs and steps of `ReduceLROnPlateau`.
"""

from __future__ import annotations

import io
import pickle
import sys
from collections.abc import Collection
from functools import cache
from itertools import islice
from pathlib import Path
from typing import Any

import torch

from mpidl.adapter.lightning.classes import lightning_bases
from mpidl.base.environment import ACCEPT_RESTART
from mpidl.base.files import partial_path, publish, remove_tree
from mpidl.base.log import logger
from mpidl.errors import CheckpointError, ConfigError
from mpidl.launch.verify.history import BEST_SCORES
from mpidl.torch.batches.resumable import ResumableLoader
from mpidl.torch.resume.interval import CommitInterval
from mpidl.torch.resume.sources import has_state
from mpidl.torch.resume.verification import saving_with_fingerprint
from mpidl.torch.trainers.best_models import link_best_models, relocate_best_models
from mpidl.torch.trainers.checkpoints import Method, TrainerCheckpoints, report
from mpidl.torch.trainers.local import (
    LoadedWeights,
    LocalState,
    digest_parameters,
    isolate_worker_seeds,
    try_resumable,
)

WHERE = "mpidl.torch.lightning_callback"
FILE = "lightning.ckpt"
KEEP = 2


def lightning_callback(
    folder: str | Path,
    *,
    every_minutes: float = 10,
    every_steps: int = 0,
    ignore: Collection[str] = (),
) -> Any:
    """Return a callback with which Lightning's Trainer stops at the time limit and resumes exactly.

    On SIGUSR1 or SIGTERM, all ranks write a checkpoint after the current optimizer step and exit
    with status 75. `fit` resumes from the newest checkpoint in `folder`, if there is one. The
    callback works with `lightning` and with `pytorch_lightning`.

    Args:
        folder: Directory of the two newest checkpoints, each with a file "lightning.ckpt".
        every_minutes: Time between checkpoints; 0 disables it.
        every_steps: Number of optimizer steps between checkpoints; 0 disables it.
        ignore: Names of the module's attributes, such as "model.cache", whose changes a restart may
            lose. Without it, changing state that cannot be saved is an error.
    """
    return _new_callback(
        Path(folder).absolute(), CommitInterval(every_minutes, every_steps), ignore
    )


def _new_callback(folder: Path, interval: CommitInterval, ignore: Collection[str]) -> Any:
    packages = filter(None, map(sys.modules.get, ("lightning.pytorch", "pytorch_lightning")))
    if not (bases := [package.Callback for package in packages]):
        raise ConfigError("import lightning or pytorch_lightning first", where=WHERE)
    return _callback_class(*bases)(folder, interval, ignore)


@cache
def _callback_class(*bases: type) -> Any:
    return type("MpidlCallback", (LightningHooks, *bases), {})


class LightningHooks:
    """The methods of the callback, which also derives from each imported package's `Callback`."""

    def __init__(self, folder: Path, interval: CommitInterval, ignore: Collection[str]) -> None:
        self.ignore = ignore
        self._folder, self._interval = folder, interval
        self._fit: LightningFit | None = None
        self.default_savers: set[str] = set()  # the keys of ModelCheckpoints without a dirpath

    def __reduce__(self) -> tuple[Any, ...]:
        return _new_callback, (self._folder, self._interval, self.ignore)

    def setup(self, trainer: Any, module: Any, stage: str) -> None:
        """Attach to a call of `fit`, unless it belongs to a `Tuner` or to `fast_dev_run`."""
        for saver in trainer.checkpoint_callbacks:  # their `setup` runs later, and sets a dirpath
            if getattr(saver, "dirpath", "") is None:
                self.default_savers.add(saver.state_key)
        is_tuning = any(getattr(other, "_early_exit", False) for other in trainer.callbacks)
        if stage != "fit" or is_tuning or trainer.fast_dev_run:
            return
        if not hasattr(trainer.fit_loop, "on_iteration_done"):
            raise ConfigError("requires Lightning 2.5 or later", where=WHERE, remedy="upgrade it")
        self._fit = LightningFit(trainer, self, self._folder, self._interval)

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, *_: Any) -> None:
        """Complete restored epoch means, and report the logged values."""
        if self._fit is not None:
            self._fit.end_batch(outputs)

    def on_validation_end(self, trainer: Any, module: Any) -> None:
        """Report the logged values."""
        if self._fit is not None and not trainer.sanity_checking:
            results = trainer.fit_loop.epoch_loop.val_loop._results
            report("validation", results.metrics(on_step=False)["log"])

    def on_save_checkpoint(self, trainer: Any, module: Any, checkpoint: dict[str, Any]) -> None:
        """Keep checkpoints loadable without this callback."""
        if self._fit is not None:
            self._fit.clean(checkpoint)

    def on_load_checkpoint(self, trainer: Any, module: Any, checkpoint: dict[str, Any]) -> None:
        """Keep the best models of a restarted run."""
        if self._fit is not None:
            self._fit.adapt_callback_states(checkpoint["callbacks"])

    def on_fit_end(self, trainer: Any, module: Any) -> None:
        """Detach from the Trainer."""
        if self._fit is not None:
            self._fit.checkpoints.end()
        self.on_exception()

    def on_exception(self, *_: Any) -> None:
        """Detach from the Trainer."""
        if self._fit is not None:
            self._fit.checkpoints.close()
        self._fit = None


class LightningFit:
    """Saves and restores one call of `Trainer.fit`."""

    def __init__(self, trainer: Any, callback: Any, folder: Path, interval: CommitInterval) -> None:
        self._trainer, self._callback, self._loop = trainer, callback, trainer.fit_loop.epoch_loop
        self.checkpoints = checkpoints = TrainerCheckpoints(
            folder, lambda path: (path / FILE).exists(), trainer.strategy.root_device, interval
        )
        self._source = checkpoints.newest()
        self._local: LocalState | None = None
        self._loaded: LoadedWeights | None = None
        self._sums: dict[str, dict[str, Any]] = {}  # restored, and not yet added to Lightning's
        self._is_saving = self._has_copied_loader = False
        checkpoints.wrap(trainer._checkpoint_connector, "resume_start", self._choose_file)
        checkpoints.wrap(trainer._checkpoint_connector, "restore_callbacks", self._keep_weights)
        # Lightning's handlers communicate and save in the middle of a step, and requeue the job.
        checkpoints.wrap(trainer._signal_connector, "register_signal_handlers", lambda _: None)
        checkpoints.wrap(trainer.strategy, "process_dataloader", self._process_loader)
        checkpoints.wrap(self._loop, "advance", self._advance)

    def _choose_file(self, original: Method, path: Any = None, *args: Any, **kwargs: Any) -> None:
        if self._source and path and self.checkpoints.rank == 0:
            logger.notice(f"resuming from {self._source} instead of ckpt_path={str(path)!r}")
        original(str(self._source / FILE) if self._source else path, *args, **kwargs)

    def _keep_weights(self, original: Method) -> None:
        original()
        if self._source:
            self._loaded = LoadedWeights(self._trainer.lightning_module)

    def adapt_callback_states(self, states: dict[str, dict[str, Any]]) -> None:
        """Edit saved states before Lightning loads them, and note what it drops. Collective."""
        if not self._source:
            return
        trainer = self._trainer
        for saver in trainer.checkpoint_callbacks:
            state = states.get(saver.state_key, {})
            if state.get("best_k_models") and state.get("dirpath", saver.dirpath) != saver.dirpath:
                self._keep_best_models(saver, state)
        unclaimed = states.keys() - {callback.state_key for callback in trainer.callbacks}
        self.checkpoints.dropped += sorted(f"callback {key}" for key in unclaimed)

    def _keep_best_models(self, saver: Any, state: dict[str, Any]) -> None:
        """Adapt the saved state of a ModelCheckpoint to its new folder, or raise. Collective."""
        problem = "the script has set another dirpath"  # perhaps to start a new ranking
        if saver.state_key in self._callback.default_savers and self.checkpoints.rank == 0:
            problem = link_best_models(state, saver.dirpath)
        if problem := self._trainer.strategy.broadcast(problem):
            if ACCEPT_RESTART.value != "1":
                raise CheckpointError(
                    f"ModelCheckpoint would forget the best models before this restart: {problem}",
                    where=WHERE,
                    remedy=f"pass dirpath={state['dirpath']!r}; or to rank the models anew, set "
                    f"{ACCEPT_RESTART.name}=1",
                )
            self.checkpoints.dropped.append(BEST_SCORES)
        else:
            state.update(relocate_best_models(state, saver.dirpath))

    def _process_loader(self, original: Method, loader: Any) -> Any:
        if not self._trainer.training:
            isolate_worker_seeds(loader)
        elif not has_state(loader):
            loader = try_resumable(loader, self.checkpoints.warn)
            self._has_copied_loader |= isinstance(loader, ResumableLoader)
        return original(loader)

    def _advance(self, original: Method, fetcher: Any) -> Any:
        trainer, checkpoints = self._trainer, self.checkpoints
        if self._callback not in trainer.callbacks:  # as during a search for the learning rate
            return original(fetcher)
        if self._local is None:
            module = trainer.lightning_module
            kind: type = type(module)
            of_lightning = vars(lightning_bases(kind)[0]())
            self._local = LocalState(module, checkpoints.warn, self._callback.ignore, of_lightning)
            saved = checkpoints.read_rank_state(self._source) if self._source else None
            checkpoints.begin(trainer.global_step, module, saved, self._local.require_savable)
            if saved:
                self._restore(saved, fetcher, self._local)
            self._loaded = None
        elif self._is_between_steps() and checkpoints.is_due(trainer.global_step):
            self._save(self._capture(fetcher, self._local))
        return original(fetcher)

    def _is_between_steps(self) -> bool:
        return bool((self._loop.batch_idx + 1) % self._trainer.accumulate_grad_batches == 0)

    def _capture(self, fetcher: Any, local: LocalState) -> dict[str, Any]:
        trainer, loaders = self._trainer, fetcher.combined_loader.flattened
        module = trainer.lightning_module
        manual = () if module.automatic_optimization else module.named_parameters()
        return {
            "local": local.capture(),
            "parameters": digest_parameters(module),
            "loops": trainer.fit_loop.state_dict(),
            "loaders": all(map(has_state, loaders)) and [it.state_dict() for it in loaders],
            "fetcher": {
                name: getattr(fetcher, name, []) for name in ("batches", "fetched", "done")
            },
            "reloaded": trainer.fit_loop._last_train_dl_reload_epoch,
            "should_stop": bool(trainer.should_stop),  # an early stop may wait for `min_epochs`
            "accumulation": trainer.accumulate_grad_batches,
            "gradients": {name: tensor.grad for name, tensor in manual if tensor.grad is not None},
            "metrics": dict(trainer.callback_metrics),
            "sums": self._sums | _epoch_sums(self._loop._results),
        }

    def _restore(self, saved: dict[str, Any], fetcher: Any, local: LocalState) -> None:
        trainer, loop = self._trainer, self._loop
        trainer.fit_loop.load_state_dict(saved["loops"])
        loop.restarting = False
        for each in (trainer.fit_loop, loop, loop.val_loop):
            each.on_iteration_done()
        if saved["loaders"]:
            for loader, state in zip(
                fetcher.combined_loader.flattened, saved["loaders"], strict=True
            ):
                is_copy = isinstance(loader, ResumableLoader)  # an exhausted one must remain so
                loader.load_state_dict(state | {"finished": False} if is_copy else state)
            vars(fetcher).update(saved["fetcher"], iterator=iter(fetcher.combined_loader))
        else:
            for _ in islice(iter(fetcher), loop.batch_idx + 1):
                pass
        trainer.fit_loop._last_train_dl_reload_epoch = saved["reloaded"]
        trainer.accumulate_grad_batches = saved["accumulation"]
        trainer.should_stop |= saved.get("should_stop", False)
        trainer.callback_metrics.update(saved["metrics"])
        self._sums = saved["sums"]
        for name, gradient in saved["gradients"].items():
            trainer.lightning_module.get_parameter(name).grad = gradient
        if self._loaded is not None:
            self._loaded.put_back(saved.get("parameters"))
        local.restore(saved["local"], is_edited=self.checkpoints.is_edited)

    def _save(self, state: dict[str, Any]) -> None:
        trainer, checkpoints, step = self._trainer, self.checkpoints, self._trainer.global_step
        checkpoints.write_rank_state(step, state)
        file = checkpoints.path_of(step) / FILE
        self._is_saving = True
        with saving_with_fingerprint():
            trainer.save_checkpoint(partial_path(file), weights_only=False)
        self._is_saving = False
        trainer.strategy.checkpoint_io.teardown()  # waits for an asynchronous write
        if checkpoints.rank == 0:
            publish(partial_path(file), file)
            for old in checkpoints.complete()[:-KEEP]:
                remove_tree(old)
        checkpoints.finish(step)

    def clean(self, checkpoint: dict[str, Any]) -> None:
        """Remove rank 0's loader states, and hyperparameters that would fail to load on resume."""
        if self._has_copied_loader or self._is_saving:
            checkpoint["loops"]["fit_loop"]["state_dict"].pop("combined_loader", None)
        for key in [key for key in checkpoint if "hyper_parameters" in key and self._is_saving]:
            if not _loads_safely(checkpoint[key]):
                del checkpoint[key]

    def end_batch(self, outputs: Any) -> None:
        """Add the restored sums to the values that are logged again, and report the step."""
        trainer, results = self._trainer, self._loop._results
        for key in self._sums.keys() & results.keys():
            metric = results[key]
            is_extreme = metric.meta.is_min_reduction or metric.meta.is_max_reduction
            combine = metric.meta.reduce_fx if is_extreme else torch.add
            for name, earlier in self._sums.pop(key).items():
                setattr(metric, name, combine(earlier, getattr(metric, name)))
        if trainer.is_last_batch:
            self._sums = {}
        if (
            self._is_between_steps()
            and trainer.global_step % (trainer.log_every_n_steps or 50) == 0
        ):
            loss = outputs.get("loss") if isinstance(outputs, dict) else None
            values = {} if loss is None else {"loss": loss * trainer.accumulate_grad_batches}
            report("train", values | results.metrics(on_step=True)["log"])


def _epoch_sums(results: Any) -> dict[str, dict[str, Any]]:
    """Return the accumulators of the numbers that were logged with `on_epoch=True`."""
    return {
        key: metric.metric_state
        for key, metric in results.items()
        if metric.is_tensor and metric.meta.on_epoch and not metric.has_reset
    }


def _loads_safely(value: Any) -> bool:
    """Return whether `torch.load` accepts a value with its default `weights_only=True`."""
    buffer = io.BytesIO()
    torch.save(value, buffer)
    buffer.seek(0)
    try:
        torch.load(buffer, weights_only=True)
    except pickle.UnpicklingError:
        return False
    return True
