"""The optimizers and schedulers of a module's `configure_optimizers`."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from mpidl.assembly.evaluate import TermSums
from mpidl.backend import Array, StepRate
from mpidl.base.log import logger
from mpidl.base.messages import list_names
from mpidl.checkpoint.file.format import EVALUATION_WEIGHTS
from mpidl.comm.context import Context
from mpidl.errors import ConfigError, MpidlError, is_memory_error, nearest, wrap
from mpidl.nn.rows import TableRows
from mpidl.optim import Optimizer, RunState
from mpidl.step import EPOCH_MEAN, StepContext, activate
from mpidl.sync import AnyStrategy
from mpidl.task import Evaluation
from mpidl.train.evaluator import Evaluator

if TYPE_CHECKING:
    from mpidl.adapter.optim import BoundOptimizers, ChangedRun, SchedulerConfig

_CONFIGURING = ("model.", "checkpoint.accept_changes")  # may change `configure_optimizers`
_LENGTH = {"train.epochs", "train.steps", "data.epoch_samples", "data.weights", "data.balance"}
ReportError = Callable[[Exception | None, str], None]


class GradientRecorder(Optimizer):
    """A placeholder optimizer that records the gradients instead of applying them.

    Attributes:
        gradients: The reduced and clipped gradients by name, as flat views. Each parameter that is
            unfrozen during training gets a copy of this recorder, and all copies write to this
            dict.
    """

    momentum_option = ""
    uses_spans = True

    def __init__(self, strategy: AnyStrategy) -> None:
        super().__init__(strategy.shard, strategy.parameters.ops)
        self.gradients: dict[str, Array | TableRows] = {}

    def _update(self, lr: StepRate) -> None:
        tables = self.parameters.tables
        self.gradients.update(tables.gradients)
        for name, slot in self.parameters.slots.items():
            if name not in self._skipped and name not in tables.slots:
                self.gradients[name] = self.parameters.gradients[slot.start : slot.stop]


class ModuleOptimizers:
    """Create, schedule and checkpoint a module's own optimizers. Used in place of `Rates`.

    Args:
        layer: The `TorchModule`.
        position: What `step.current()` returns in `configure_optimizers`.
        evaluator: None if the run has no validation set.

    Attributes:
        on_gradients: Called with the phase and its gradients by name before each optimizer step.
    """

    warmup = 0
    on_gradients: Callable[[int, Mapping[str, Array | TableRows]], None] | None = None

    def __init__(
        self, layer: Any, context: Context, position: StepContext, evaluator: Evaluator | None
    ) -> None:
        self._layer = layer
        self._context = context
        self._position = position
        self._steps = position.epoch_steps
        self._bound: BoundOptimizers | None = None
        self._metrics: dict[str, dict[str, float]] = {"val": {}, "train": {}}  # the latest values
        self._evaluator = evaluator
        self._change: ChangedRun | None = None
        self._loaded_weights: dict[str, Array] | None = None

    @property
    def bound(self) -> BoundOptimizers:
        """The module's optimizers.

        The first access creates them and is collective. The module must have its initial weights by
        then.
        """
        if self._bound is None or self._bound.module is not self._layer.module:
            from mpidl.adapter.optim import BoundOptimizers

            with self._context.fail_together("configure_optimizers"), activate(self._position):
                self._bound = BoundOptimizers(self._layer)
            self._warn(self._bound)
        return self._bound

    def _warn(self, bound: BoundOptimizers) -> None:
        optimized = {
            name for phase, _ in enumerate(bound.optimizers) for name in bound.tensors(phase)
        }
        if names := [name for name in self._layer.parameters.slots if name not in optimized]:
            logger.routed_warning(
                f"no optimizer of configure_optimizers trains {list_names(names)}"
            )
        if any(config.is_suspicious for config in bound.schedulers):
            logger.routed_warning('OneCycleLR steps once per epoch; it may need "interval": "step"')

    @contextmanager
    def together(
        self, activity: str, step: int, phase: int = 0, report: ReportError | None = None
    ) -> Iterator[None]:
        """Wrap an optimizer or scheduler step, so that its error is raised on all ranks.

        Args:
            report: Replaces `Context.raise_on_all`, to raise the error later.
        """
        error: Exception | None = None
        try:
            with self.bound.running(activity, step, phase):
                yield
        except MpidlError as caught:
            if caught.agreed or not str(caught.what).startswith(activity):
                raise  # from the passes of a closure, in which other ranks may wait
            error = caught
        except Exception as caught:
            if not is_memory_error(caught):
                raise
            error = wrap(caught, f"running the optimizer ({activity})")
        (report or self._context.raise_on_all)(error, activity)

    # --- schedulers ---
    def at(self, step: int) -> float:
        """Return the learning rate of the first optimizer for the next step."""
        return self.bound.learning_rate(0)

    @property
    def monitors_training(self) -> bool:
        """Return whether a scheduler may need the metrics of a step directly after that step."""
        waits = self._evaluator is not None
        return any(c.monitor and (c.interval == "step" or not waits) for c in self.bound.schedulers)

    def finish_step(self, step: int, updated: set[int], report: ReportError | None) -> None:
        """Step the schedulers that are due. Collective.

        Args:
            step: The step that has just been taken, from 0.
            updated: The indices of the optimizers that were not skipped in this step.
            report: See `together`.
        """
        due = []
        for config in self.bound.schedulers:
            waits = bool(config.monitor) and self._evaluator is not None
            is_ready = config.phase in updated if config.interval == "step" else not waits
            due += [config] if is_ready and config.is_due(step, self._steps) else []
        self._advance(due, step, report)

    def record(self, step: int, terms: TermSums) -> None:
        """Store each training metric: its latest value, or for epoch metrics the mean so far."""
        latest, counts = self._metrics["train"], self._metrics.setdefault("counts", {})
        if step % self._steps == 0:
            counts.clear()
        for key, (total, count) in terms.items():
            name = key.removeprefix(EPOCH_MEAN)
            if name == key:
                latest[name] = total / count
                continue
            before = counts.get(name, 0.0)
            counts[name] = before + count
            latest[name] = (latest.get(name, 0.0) * before + total) / counts[name]
            if (short := name.removesuffix("_epoch")) != name and f"{short}_step" in terms:
                latest[short] = latest[name]

    def observe(self, result: Evaluation, step: int) -> None:
        """Record a scheduled evaluation. After an epoch, step the schedulers that monitor it."""
        epochs, index = divmod(step, self._steps)
        self._metrics["val"] = {**result.metrics, "loss": result.loss}
        if index == 0:
            waiting = [c for c in self.bound.schedulers if c.monitor and c.interval == "epoch"]
            self._advance(
                [config for config in waiting if epochs % config.frequency == 0], step - 1
            )

    def _advance(
        self, configs: list[SchedulerConfig], step: int, report: ReportError | None = None
    ) -> None:
        if not configs:
            return
        metrics = _with_prefixes(self._metrics)
        for config in configs:
            _check_monitor(config, list(metrics))
        with self.together("the scheduler's step", step, len(self.bound.optimizers), report):
            for config in configs:
                if not config.monitor:
                    config.scheduler.step()
                elif config.monitor in metrics:
                    config.scheduler.step(metrics[config.monitor])

    def check_monitors(self, step: int) -> None:
        """Check that the run produces every metric that a scheduler monitors. Collective."""
        known = list(_with_prefixes(self._metrics))
        wanted = {c.monitor for c in self.bound.schedulers if c.monitor and c.strict} - {*known}
        if wanted and self._evaluator is not None:
            names = self._evaluator.list_metrics(
                step, lambda seen: wanted <= _validation_names(seen)
            )
            known += sorted(_validation_names(names))
        for config in self.bound.schedulers:
            _check_monitor(config, known)

    # --- schedule-free optimizers ---
    @contextmanager
    def applied(self) -> Iterator[None]:
        """Give the model the weights of the optimizers' `eval()` in a `with` block. Collective."""
        weights, value = self._loaded_weights, self._layer.parameters.value
        if weights is None:
            with self._context.fail_together("switching the optimizers to evaluation mode"):
                weights = self._bound.evaluation_weights() if self._bound else {}
        originals = {name: value(name).copy() for name in weights}
        try:
            self._assign(weights)
            yield
        finally:
            self._assign(originals)

    def _assign(self, weights: Mapping[str, Array]) -> None:
        for name, array in weights.items():
            self._layer.parameters.value(name)[...] = array

    def _weight_keys(self) -> dict[str, str]:
        """Return the key of each parameter's evaluation weights in the run state."""
        parameters = self._layer.parameters
        buffers = {"parameters": parameters.slots, "state": parameters.state_slots}
        return {
            name: f"{EVALUATION_WEIGHTS}.{buffer}:{slot.start}"
            for buffer, slots in buffers.items()
            for name, slot in slots.items()
            if slot.start < slot.stop
        }

    def load_weights(self, state: RunState) -> None:
        """Make `applied` use the evaluation weights of a checkpoint, after training has ended."""
        to_device = self._layer.ops.to_device
        saved = {name: state.take(key) for name, key in self._weight_keys().items()}
        self._loaded_weights = {n: to_device(a) for n, a in saved.items() if a is not None}

    # --- checkpoints ---
    def state(self) -> RunState:
        """Return the state of the optimizers and schedulers, which is the same on all ranks."""
        if self._bound is None:
            return RunState()
        weights, keys = self._bound.evaluation_weights(), self._weight_keys()
        arrays = {keys[name]: self._layer.ops.to_host(array) for name, array in weights.items()}
        return RunState({"torch": self._bound.save(self._metrics), **arrays})

    def note_changes(self, changed: Collection[str], step: int) -> None:
        """Make the next `load_state` apply the changes of `configure_optimizers`.

        Args:
            changed: The settings that differ from the checkpoint's.
            step: The step of the checkpoint.
        """
        from mpidl.adapter.optim import ChangedRun

        has_new_model = any(name.startswith(_CONFIGURING) for name in changed)
        if has_new_model or not _LENGTH.isdisjoint(changed):
            steps = min(step, self._position.total_steps)
            self._change = ChangedRun(steps, self._steps, has_new_model)

    def load_state(self, state: RunState) -> None:
        """Resume from what `state` returned. Collective."""
        change, self._change = self._change, None
        state.take_section(EVALUATION_WEIGHTS)
        if (raw := state.take("torch")) is not None:
            bound = self.bound
            with self._context.fail_together("restoring the optimizers"):
                self._metrics = bound.load(raw, change)


def _with_prefixes(metrics: Mapping[str, Mapping[str, float]]) -> dict[str, float]:
    """Return all metrics as val_NAME or train_NAME, and as NAME (the validation value wins)."""
    prefixed = {
        f"{split}_{name}": value
        for split in ("val", "train")
        for name, value in metrics[split].items()
    }
    return {**prefixed, **metrics["train"], **metrics["val"]}


def _check_monitor(config: SchedulerConfig, known: list[str]) -> None:
    if config.monitor and config.strict and config.monitor not in known:
        raise ConfigError(
            f"a scheduler monitors {config.monitor!r}, but the run has no such metric",
            where="configure_optimizers",
            setting="model.name",
            remedy=nearest(config.monitor, known),
            agreed=True,
        )


def _validation_names(names: list[str]) -> set[str]:
    return {*names, *(f"val_{name}" for name in names)}
