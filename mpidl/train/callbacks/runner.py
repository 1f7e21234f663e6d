"""Call the hooks of a run's callbacks, and keep all ranks in agreement about the results.

An exception in a hook is not raised at once. First all ranks are notified of the exception, then
the trainer writes a checkpoint, and then all ranks raise the exception.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
import numpy as np

from mpidl.base.extras import load_extra
from mpidl.comm import objects
from mpidl.config.callbacks import CALLBACKS, TRACKERS
from mpidl.data.custom.seeding import private_generators, stream_seed
from mpidl.errors import UNDECODABLE, CheckpointError, ConfigError, MpidlError, nearest
from mpidl.optim import RunState
from mpidl.sync import AsynchronousStrategy
from mpidl.task import Evaluation
from mpidl.train.callbacks.loading import HOOKS, ModuleCopy, callback_failure, load_callbacks
from mpidl.train.observers.defaults import CALLBACK_STATE, note_missing_callbacks
from mpidl.train.observers.events import Observer, RunResult, RunStart, SavedRecord, StepRecord

if TYPE_CHECKING:
    from mpidl.train.trainer import Trainer

_PLAIN, _TYPED = b"P", b"T"


def _is_plain(value: Any, depth: int = 0) -> bool:
    """Return whether a value keeps its types in a MessagePack round trip."""
    kind = type(value)
    if kind in (dict, list) and depth < 16:
        items = [*value, *value.values()] if kind is dict else value
        return all(_is_plain(item, depth + 1) for item in items)
    return kind in (type(None), bool, float, str, bytes) or (kind is int and abs(value) < 2**63)


def encode_callback_state(state: Any, title: str) -> bytes:
    """Serialize the result of a callback's `state_dict` method for a checkpoint.

    Raises:
        CheckpointError: A value cannot be restored.
    """
    if _is_plain(state):
        return _PLAIN + msgspec.msgpack.encode(state)
    load_extra("torch", "a callback state with more than numbers, strings, lists and dicts")
    from mpidl.adapter.snapshot import codec

    return _TYPED + codec.encode(state, title).tobytes()


def decode_callback_state(data: bytes, title: str) -> Any:
    """Decode the result of `encode_callback_state`.

    Raises:
        CheckpointError: The bytes are malformed.
    """
    if data.startswith(_TYPED):
        load_extra("torch", f"the saved state of {title}")
        from mpidl.adapter.snapshot import codec

        return codec.decode(np.frombuffer(data[1:], np.uint8), title)
    try:
        return msgspec.msgpack.decode(data[1:])
    except (*UNDECODABLE, TypeError, ValueError, OverflowError) as error:
        raise CheckpointError(
            f"cannot restore the saved state: {error}",
            where=title,
            remedy="resume from an earlier checkpoint",
        ) from error


# Keys of the records in metrics.jsonl
_RESERVED = ("kind", "step", "epoch", "loss", "samples", "split", "seconds", "seen", "sent_bytes")


@dataclass
class RunView:
    """The argument of every callback hook: the state of the run, with `log` and `stop` methods.

    Attributes:
        step: Number of finished steps.
        epoch: Epoch of the last finished step, from 0.
        metrics: "loss" and the other metrics of the event, by name.
        rank: The rank on which the hook runs.
        ranks: Number of ranks.
        output: The run directory.
        checkpoint: The newest complete checkpoint, if there is one.
        interrupted: A signal ends the job before the run is complete.
    """

    step: int
    epoch: int
    metrics: Mapping[str, float]
    rank: int
    ranks: int
    output: Path
    checkpoint: Path | None
    interrupted: bool
    _module: Callable[[], Any] = field(repr=False)
    _logged: dict[str, float] = field(default_factory=dict, repr=False)
    _stops: bool = field(default=False, repr=False)

    @property
    def module(self) -> Any:
        """A copy of the PyTorch module with the current weights, on the CPU, in evaluation mode."""
        return self._module()

    def log(self, name: str, value: Any) -> None:
        """Add a metric: a number, or a tensor with one element."""
        is_taken = name in self.metrics and name not in self._logged
        if not isinstance(name, str) or name in _RESERVED or is_taken:
            raise ValueError(f"the name of a metric must be a string that is not in use: {name!r}")
        self._logged[name] = float(value.item() if hasattr(value, "item") else value)
        self.metrics = {**self.metrics, name: self._logged[name]}

    def stop(self) -> None:
        """End the run after this step, as early stopping does."""
        self._stops = True

    def requests(self) -> tuple[dict[str, float], bool]:
        """Return the metrics that were added, and whether `stop` was called."""
        return self._logged, self._stops


_FIRST_STREAM = 100  # of seeds; the lower ones belong to datasets
_REMEDY = "correct the callback and resume the run; no training step is lost"


class CallbackRunner(Observer):
    """Runs the user's callbacks. Every rank has a runner, and its public methods are collective.

    Args:
        trainer: The trainer under construction; only its settings and ranks are used at first.
        given: Callbacks that the program has constructed, in addition to `train.callbacks`.

    Attributes:
        hooks: The hooks that any callback defines.
        trackers: The observers of the experiment trackers; empty except on rank 0.
        has_stopped: A callback has ended the run.
        has_failed: A callback has raised an exception on some rank.
    """

    def __init__(self, trainer: Trainer, given: Sequence[Any] = ()) -> None:
        self._trainer = trainer
        self._context = trainer.context
        self._callbacks: dict[str, Any] = {}
        self.hooks: frozenset[str] = frozenset()
        self.trackers: list[Observer] = []
        self.has_stopped = self.has_failed = False
        self._error: MpidlError | None = None
        self._wants_stop = False
        self._module: ModuleCopy | None = None
        self._states: dict[str, bytes] = {}  # as last encoded on this rank
        self._root_states: dict[str, bytes] = {}  # as last saved by rank 0
        self._keeps_states = False
        self._ended_epoch = 0  # the step at which `on_epoch_end` was last called
        self._load(given)

    def _load(self, given: Sequence[Any]) -> None:
        config, context = self._trainer.config, self._context
        entries = [{"name": e} if isinstance(e, str) else e for e in config.train.callbacks]
        custom = [entry for entry in entries if entry["name"] not in TRACKERS]
        with context.fail_together("loading the callbacks"):
            if custom or given:
                with self._isolated("", 0):
                    self._callbacks = load_callbacks(custom, given, is_root=context.is_root)
            if context.is_root and len(custom) < len(entries):
                from mpidl.train.observers.tracker import TrackerObserver

                self.trackers = [TrackerObserver(e, config) for e in entries if e not in custom]
        local = [h for h in HOOKS if any(hasattr(c, h) for c in self._callbacks.values())]
        self.hooks = frozenset(context.bcast_object(local, list[str]))

    def disable(self) -> None:
        """Remove all callbacks and trackers, for a trial run."""
        self._callbacks, self.hooks = {}, frozenset()
        observers = self._trainer.observers
        observers[:] = [observer for observer in observers if observer not in self.trackers]

    @property
    def adds_metrics(self) -> bool:
        """Whether a callback can add metrics to an evaluation."""
        return not self.hooks.isdisjoint(("on_validation_end", "on_epoch_end"))

    # --- calls ---
    @contextmanager
    def _isolated(self, hook: str, step: int) -> Iterator[None]:
        """Seed the global RNGs for a hook; restore the RNGs and the autograd mode on exit."""
        stream = _FIRST_STREAM + (HOOKS.index(hook) if hook else len(HOOKS))
        with private_generators() as reseed:
            reseed(stream_seed(stream, self._trainer.config.train.seed, step))
            torch = sys.modules.get("torch")
            with torch.enable_grad() if torch else nullcontext():
                yield

    def _guarded(self, name: str, method: str, call: Callable[[], Any]) -> Any:
        try:
            return call()
        except (Exception, SystemExit) as error:
            self._error = self._error or callback_failure(name, method, error, _REMEDY)

    def _call(
        self, hook: str, step: int, metrics: Mapping[str, float], *, interrupted: bool = False
    ) -> dict[str, float]:
        """Call a hook on this rank, and return the metrics that it adds."""
        callbacks = {name: item for name, item in self._callbacks.items() if hasattr(item, hook)}
        if not callbacks or self._error or self.has_failed:
            return {}
        trainer, context = self._trainer, self._context
        self._module = module = self._module or ModuleCopy(trainer.parts.model)
        where = context.rank, context.size, trainer.output, trainer.saver.files.saved
        view = RunView(step, self._epoch_of(step), dict(metrics), *where, interrupted, module.get)
        with self._isolated(hook, step):
            for name, callback in callbacks.items():
                self._guarded(name, hook, partial(getattr(callback, hook), view))
        lost_change = module.expire()
        if hook != "on_train_end":
            self._error = self._error or lost_change
        logged, stops = view.requests()
        self._wants_stop |= stops
        return logged

    def _epoch_of(self, step: int) -> int:
        """Return the zero-based epoch of the last step, after `step` finished steps."""
        return max(step - 1, 0) // self._trainer.parts.steps

    def agree(self) -> None:
        """Find out whether a callback has failed or has requested a stop on any rank."""
        if self.hooks:
            local = 2 if self._error else int(self._wants_stop)
            status = objects.largest(self._context.comm, local)
            self.has_failed |= status == 2
            self.has_stopped |= status == 1

    def raise_failure(self) -> None:
        """If a callback has failed on any rank, raise its exception on all ranks."""
        if self.has_failed:
            self._context.raise_on_all(self._error, "running a callback")

    def _notify(self, hook: str, step: int, metrics: Mapping[str, float], **more: bool) -> None:
        if hook in self.hooks:
            self._log(step, self._call(hook, step, metrics, **more))
            if hook != "on_step_end" or not self._is_asynchronous:
                self.agree()

    def _log(self, step: int, metrics: Mapping[str, float]) -> None:
        for observer in self._trainer.observers if metrics else ():
            observer.metrics_added(step, self._epoch_of(step), metrics)

    @property
    def _is_asynchronous(self) -> bool:
        return isinstance(self._trainer.parts.strategy, AsynchronousStrategy)

    # --- events ---
    @property
    def is_ending(self) -> bool:
        """Whether the ranks have agreed to take no further step."""
        return self.has_stopped or self.has_failed

    def run_started(self, start: RunStart) -> None:
        """Call `on_train_start`, and check that the state of each callback can be saved."""
        if not self.hooks:
            return
        if "on_step_end" in self.hooks:
            self._trainer.parts.step.lag = 0  # the hook sees the weights of its step
        self._notify("on_train_start", start.step, {})
        self._encode_states()
        self.agree()
        self.raise_failure()

    @property
    def _step_interval(self) -> int | None:
        return None if "on_step_end" in self.hooks else 0

    def step_finished(self, record: StepRecord) -> None:
        """Call `on_step_end`."""
        if "on_step_end" in self.hooks:
            metrics = {"loss": record.loss, **record.metrics, "lr": record.lr}
            self._notify("on_step_end", record.step, metrics)

    def is_epoch_due(self, step: int) -> bool:
        """Return whether an epoch ends at this step and `on_epoch_end` is still to be called."""
        is_end = step % self._trainer.parts.steps == 0
        return "on_epoch_end" in self.hooks and is_end and self._ended_epoch != step

    def extend(self, result: Evaluation, step: int) -> Evaluation | None:
        """Call the callback hooks that follow an evaluation, and add their metrics to `result`.

        Returns:
            None if a hook has failed. The resumed run then repeats the evaluation and the hooks.
        """
        if not self.adds_metrics:
            return result
        is_end = step % self._trainer.parts.steps == 0
        hooks = ["on_validation_end", *(["on_epoch_end"] if is_end else [])]
        metrics = {**result.metrics, **self._call_at_boundary(hooks, step, result)}
        if self.has_failed:
            return None
        score = self._trainer.parts.task.score(result.loss, metrics)
        return replace(result, metrics=metrics, score=score)

    def end_epoch(self, step: int, training: Evaluation) -> None:
        """Call `on_epoch_end` in a run without a validation set."""
        added = self._call_at_boundary(["on_epoch_end"], step, training)
        self._log(step, {} if self.has_failed else added)

    def _call_at_boundary(
        self, hooks: list[str], step: int, result: Evaluation
    ) -> dict[str, float]:
        self._encode_states()
        added: dict[str, float] = {}
        with self._trainer.parts.evaluation_weights():
            for hook in hooks:
                added |= self._call(hook, step, {"loss": result.loss, **result.metrics, **added})
        if self._context.is_root and "on_epoch_end" in hooks:
            self._check_best([*result.metrics, *added])
        self.agree()
        self._keeps_states = self.has_failed  # as before these hooks, which will be repeated
        if "on_epoch_end" in hooks and not self.has_failed:
            self._ended_epoch = step
        return self._context.bcast_object(added, dict[str, float])

    def _check_best(self, names: list[str]) -> None:
        best, known = self._trainer.config.task.best, ["loss", *names]
        if self._trainer.parts.evaluator is not None and best not in ("auto", *known):
            self._error = self._error or ConfigError(
                f"neither the evaluation nor a callback has produced the metric {best!r}",
                setting="task.best",
                remedy=f"{nearest(best, known)}; then resume the run",
            )

    def saved(self, record: SavedRecord) -> None:
        """Call `on_checkpoint`."""
        self._notify("on_checkpoint", record.step, {})

    def finish(self, result: RunResult) -> None:
        """Call `on_train_end`."""
        if not self.hooks:
            return
        metrics = {"loss": result.quality.loss, **result.quality.metrics}
        if result.test is not None:
            test = {"loss": result.test.quality.loss, **result.test.quality.metrics}
            metrics |= {f"test/{name}": value for name, value in test.items()}
        with self._trainer.parts.evaluation_weights():
            self._notify("on_train_end", result.steps, metrics, interrupted=result.stopped)
        self.raise_failure()

    # --- checkpoints ---
    def _encode_states(self) -> None:
        """Serialize each callback's state; if that fails, keep the callback's previous state."""

        def encode(name: str, callback: Any) -> bytes:
            has_state = hasattr(callback, "state_dict")
            return encode_callback_state(callback.state_dict() if has_state else None, name)

        for name, callback in () if self._keeps_states else self._callbacks.items():
            if data := self._guarded(name, "state_dict", partial(encode, name, callback)):
                self._states[name] = data

    def add_state(self, state: RunState, alone: bool) -> None:
        """Add the state of each callback to `state`, which will be saved.

        Args:
            alone: Do not communicate with other ranks, because some ranks have failed.
        """
        if not self.hooks:
            return
        self._encode_states()
        if not alone:
            self._root_states = self._context.bcast_object(self._states, dict[str, bytes])
            self.agree()
        section = RunState()
        for name, data in self._root_states.items():
            section.shared[name] = np.frombuffer(data, np.uint8)
        for name, data in self._states.items():
            if self._root_states.get(name) != data:
                section.own[name] = np.frombuffer(data, np.uint8)
        state.add(CALLBACK_STATE, section)
        stopped_in = self._trainer.planned_steps if self.has_stopped else 0
        numbers = {"hooks.ended_epoch": self._ended_epoch, "hooks.stopped": stopped_in}
        state.set_numbers(own=False, **numbers)

    def load_state(self, state: RunState) -> None:
        """Restore the callbacks from the state of a run."""
        section, step = state.take_section(CALLBACK_STATE), self._trainer.position.step
        self._root_states = {name: array.tobytes() for name, array in section.shared.items()}
        missing = [name for name in self._root_states if name not in self._callbacks]
        note_missing_callbacks(missing, self._context)
        self._ended_epoch = int(state.take_number("hooks.ended_epoch", step))
        # A run that is given another length continues.
        was_stopped = state.take_number("hooks.stopped", 0) == self._trainer.planned_steps
        self.has_stopped = was_stopped and bool(self.hooks)
        if not self.hooks:
            return
        with self._context.fail_together(f"restoring {CALLBACKS}"):
            for name, callback in self._callbacks.items():
                saved = section.take(name)
                if saved is not None and hasattr(callback, "load_state_dict"):
                    self._restore(name, callback, decode_callback_state(saved.tobytes(), name))

    @staticmethod
    def _restore(name: str, callback: Any, value: Any) -> None:
        try:
            if value is not None:
                callback.load_state_dict(value)
        except Exception as error:
            raise callback_failure(name, "load_state_dict", error, _REMEDY) from error
