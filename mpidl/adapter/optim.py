"""Runs the optimizers and schedulers that a module's `configure_optimizers` returns."""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch.optim.lr_scheduler import OneCycleLR, ReduceLROnPlateau

from mpidl.adapter.binding.tables import accepts_sparse, to_gradient_tensor
from mpidl.adapter.device import device_of
from mpidl.adapter.hyperparameters import (
    LEARNING_RATES,
    Values,
    cannot_change,
    changed_keys,
    describe_changes,
    merge_changes,
    plain_values,
    scheduled_keys,
)
from mpidl.adapter.module import TorchModule
from mpidl.adapter.snapshot import codec
from mpidl.adapter.snapshot.inplace import undo_casts
from mpidl.adapter.snapshot.known import KnownCode
from mpidl.adapter.snapshot.walk import SAVED_BY_RUN
from mpidl.adapter.tracking import failures
from mpidl.backend import Array
from mpidl.base.log import logger
from mpidl.errors import CheckpointError, ConfigError, MpidlError, nearest
from mpidl.nn.rows import TableRows, describe_dense_cost

_OPTIMIZER_KEYS = ("optimizer", "lr_scheduler", "monitor")
_SCHEDULER_KEYS = (
    *("scheduler", "interval", "frequency"),
    *("monitor", "strict", "reduce_on_plateau", "name"),
)
_FORMS = (
    'return an optimizer, a dict with "optimizer" and "lr_scheduler", a list of either, or two '
    "lists: [optimizers], [schedulers]"
)


@dataclass(frozen=True)
class SchedulerConfig:
    """A learning rate scheduler, and when it steps.

    Attributes:
        phase: Index of its optimizer.
        interval: "step" or "epoch".
        frequency: Number of intervals (steps within an epoch, or epochs) between scheduler steps.
        monitor: The metric that its `step` takes; empty if it takes none.
        strict: Whether a missing metric is an error.
    """

    scheduler: Any
    phase: int
    interval: str
    frequency: int
    monitor: str
    strict: bool

    @property
    def is_suspicious(self) -> bool:
        """Whether a `OneCycleLR`, which should step after each batch, is set to step per epoch."""
        return isinstance(self.scheduler, OneCycleLR) and self.interval == "epoch"

    def is_due(self, step: int, epoch_steps: int) -> bool:
        """Return whether the scheduler steps after the zero-based training step `step`."""
        epoch, index = divmod(step, epoch_steps)
        if self.interval == "step":
            return (index + 1) % self.frequency == 0
        return index + 1 == epoch_steps and (epoch + 1) % self.frequency == 0


@dataclass(frozen=True)
class ChangedRun:
    """Describes a run that resumes with another length, other model options or other code.

    Attributes:
        steps: Number of finished steps, up to the new length of the run.
        has_new_model: More than the length has changed.
    """

    steps: int
    epoch_steps: int
    has_new_model: bool


def optimizer_error(what: str, remedy: str) -> ConfigError:
    """Return an error about the result of `configure_optimizers`."""
    return ConfigError(what, where="configure_optimizers", setting="model.name", remedy=remedy)


def read_optimizers(result: Any) -> tuple[list[Any], list[SchedulerConfig]]:
    """Parse the result of `configure_optimizers` into ordered optimizers and schedulers.

    Raises:
        ConfigError: The result has an unknown form, or contains something that is not supported.
    """
    entries = list(result) if isinstance(result, list | tuple) else [result]
    schedulers: list[tuple[Any, Any]] = []  # each with the metric that is named beside it
    if len(entries) == 2 and isinstance(entries[0], list | tuple):
        entries, listed = entries
        listed = listed if isinstance(listed, list | tuple) else [listed]
        schedulers = [(scheduler, None) for scheduler in listed]
    optimizers = []
    for entry in entries:
        config = entry if isinstance(entry, Mapping) else {"optimizer": entry}
        if "frequency" in config:
            remedy = "return None from training_step in the steps that skip this optimizer"
            raise optimizer_error("an optimizer cannot have a frequency", remedy)
        _check_keys(config, _OPTIMIZER_KEYS)
        optimizers.append(_check_optimizer(config.get("optimizer")))
        if config.get("lr_scheduler") is not None:
            schedulers.append((config["lr_scheduler"], config.get("monitor")))
    if not optimizers:
        raise optimizer_error("expected at least one optimizer, got none", _FORMS)
    return optimizers, [_read_scheduler(*pair, optimizers) for pair in schedulers]


def _check_keys(config: Mapping[Any, Any], known: Collection[str]) -> None:
    for key in config:
        if key not in known:
            raise optimizer_error(f"unknown key {key!r}", nearest(str(key), known))


def _check_optimizer(optimizer: Any) -> Any:
    methods = ("param_groups", "step", "state_dict", "load_state_dict")
    if not all(hasattr(optimizer, name) for name in methods):
        raise optimizer_error(f"expected an optimizer, got {type(optimizer).__name__}", _FORMS)
    return optimizer


def _read_scheduler(entry: Any, monitor: Any, optimizers: list[Any]) -> SchedulerConfig:
    config = entry if isinstance(entry, Mapping) else {"scheduler": entry}
    _check_keys(config, _SCHEDULER_KEYS)
    scheduler: Any = config.get("scheduler")
    name = type(scheduler).__name__
    methods = ("optimizer", "step", "state_dict", "load_state_dict")
    if not all(hasattr(scheduler, method) for method in methods):
        raise optimizer_error(f"expected a scheduler, got {name}", _FORMS)
    if scheduler.optimizer not in optimizers:
        raise optimizer_error(
            f"the optimizer of {name} is not returned by configure_optimizers", _FORMS
        )
    interval, frequency = config.get("interval", "epoch"), config.get("frequency", 1)
    if interval not in ("step", "epoch"):
        raise optimizer_error(
            f"the interval of the scheduler {name} is invalid: {interval!r}",
            'use "step" or "epoch"',
        )
    if type(frequency) is not int or frequency < 1:
        raise optimizer_error(
            f"the frequency of the scheduler {name} is invalid: {frequency!r}",
            "use a positive integer",
        )
    monitor = config.get("monitor") or monitor
    if not config.get("reduce_on_plateau", isinstance(scheduler, ReduceLROnPlateau)):
        monitor = ""
    elif not (monitor and isinstance(monitor, str)):
        remedy = 'return "lr_scheduler": {"scheduler": scheduler, "monitor": "val_loss"}'
        raise optimizer_error(f"{name} requires the name of a metric to monitor", remedy)
    try:
        inspect.signature(scheduler.step).bind(*[0.0] * bool(monitor))
    except TypeError as error:
        remedy = "wrap it in a subclass of LRScheduler, or express the schedule with LambdaLR"
        raise optimizer_error(f"cannot call {name}.step: {error}", remedy) from None
    phase, strict = optimizers.index(scheduler.optimizer), bool(config.get("strict", True))
    return SchedulerConfig(scheduler, phase, interval, frequency, monitor, strict)


# The loss of the global batch, and the flat or sparse gradient of each parameter that has one
Evaluated = tuple[float, Mapping[str, Array | TableRows]]
SEED_KEY = -2  # in place of the index of a micro-batch, so that all ranks draw the same numbers


def _is_builtin(optimizer: Any) -> bool:
    """Return whether an optimizer is known to call its closure first and retain no gradients."""
    return type(optimizer).__module__.startswith("torch.optim.")


def _are_equal(first: Iterable[Any], second: Iterable[Any]) -> bool:
    """Compare tensors pairwise, and wait for the device only once."""
    flags = [(a == b).all() for a, b in zip(first, second, strict=False)]
    return not flags or bool(torch.stack(flags).all())


def _is_schedule_free(optimizer: Any) -> bool:
    """Return whether an optimizer has separate weights for training and for evaluation."""
    return all(callable(getattr(optimizer, mode, None)) for mode in ("train", "eval"))


class BoundOptimizers:
    """The optimizers and schedulers from a module's `configure_optimizers`.

    Every rank has the same optimizer state, because it applies the same gradients.

    Attributes:
        module: The module instance whose parameters the optimizers update.
        optimizers: The optimizers, in the order in which they run within a training step.
        schedulers: Each scheduler with its settings.

    Raises:
        ConfigError: `configure_optimizers` returns something that cannot be used.
    """

    def __init__(self, layer: TorchModule) -> None:
        self._layer = layer
        self._device = device_of(layer.ops)
        self.module = layer.module
        named = {f"{layer.name}.{name}": tensor for name, tensor in self.module.named_parameters()}
        self._names = {id(tensor): name for name, tensor in named.items()}
        self._views: dict[str, Any] = {}
        flags = [tensor.requires_grad for tensor in named.values()]
        with self.running("configure_optimizers", 0):
            layer.refresh()
            for name, tensor in named.items():  # a resumed run must select the same parameters
                tensor.requires_grad_(name in layer.parameters.slots)
            result = layer.configure_optimizers()
            for tensor, flag in zip(named.values(), flags, strict=True):
                tensor.requires_grad_(flag)
        self.optimizers, self.schedulers = read_optimizers(result)
        layer.phases = len(self.optimizers)
        for phase in range(layer.phases):
            self._check_tables(phase)
        for item in (*self.optimizers, *(config.scheduler for config in self.schedulers)):
            SAVED_BY_RUN[id(item)] = item
        with self.running("the optimizer's train", 0):
            for optimizer in filter(_is_schedule_free, self.optimizers):
                optimizer.train()
        self._initial: dict[str, Values] = plain_values(self._hyperparameters(self._state()))
        self._known = KnownCode(self._state())
        codec.encode_parts(self._state(), "configure_optimizers", self._known)  # fail early

    @contextmanager
    def running(self, activity: str, step: int, phase: int = 0) -> Iterator[None]:
        """Return a context for user code that seeds all ranks equally and explains exceptions."""
        seeding = self._device.seeded(self._layer.runtime.seed, step, SEED_KEY, phase)
        try:
            with self._device.working(), seeding:
                yield
        except (Exception, SystemExit) as error:
            if not failures.is_user_error(error):
                raise
            raise MpidlError(
                f"{activity} fails: {failures.describe_failure(error)}",
                where=self._layer.title,
                setting="model.name",
                remedy="correct configure_optimizers, or the class that it uses",
            ) from error

    def tensors(self, phase: int) -> dict[str, Any]:
        """Return the parameters of an optimizer by their names in the model."""
        optimizer = self.optimizers[phase]
        tensors = [tensor for group in optimizer.param_groups for tensor in group["params"]]
        for tensor in tensors:
            if id(tensor) not in self._names:
                raise optimizer_error(
                    f"{type(optimizer).__name__} has a tensor of shape {tuple(tensor.shape)} that "
                    "is not a parameter of the module",
                    "create it in __init__, as an attribute that is an nn.Parameter",
                )
        return {self._names[id(tensor)]: tensor for tensor in tensors}

    def _check_tables(self, phase: int) -> None:
        """Reject dense gradients for SparseAdam, and log the sparse ones that become dense."""
        optimizer = self.optimizers[phase]
        tables = self._layer.parameters.tables.slots
        for name, tensor in self.tensors(phase).items():
            is_dense = name in self._layer.parameters.slots and name not in tables
            if is_dense and isinstance(optimizer, torch.optim.SparseAdam):
                raise optimizer_error(
                    f"SparseAdam requires sparse gradients, but the gradient of {name} is dense",
                    "give it only embeddings with sparse=True, with the settings of "
                    "docs/reference/embeddings.md; or use Adam, Adagrad or SGD",
                )
            if name in tables and not accepts_sparse(optimizer, tensor):
                logger.info(describe_dense_cost([name], f"the module's {type(optimizer).__name__}"))

    @property
    def may_repeat(self) -> bool:
        """Whether a step may run several passes over its batch, as L-BFGS does."""
        return len(self.optimizers) > 1 or self.reads_loss

    @property
    def reads_loss(self) -> bool:
        """Return whether an optimizer may use the loss that its closure returns."""
        return any(not _is_builtin(o) or isinstance(o, torch.optim.LBFGS) for o in self.optimizers)

    def learning_rate(self, phase: int) -> float:
        """Return the learning rate of an optimizer's first parameter group; 0 if it has none."""
        return float(self.optimizers[phase].param_groups[0].get("lr") or 0)

    # --- a step ---
    def step(self, phase: int, first: Evaluated, evaluate: Callable[[], Evaluated]) -> None:
        """Run the `step` of one optimizer. Must be called inside `running`.

        Args:
            first: The loss and gradients already computed at the current parameters. They are
                reused for the first call of the closure, unless the optimizer has changed the
                parameters before that call.
            evaluate: Evaluates the global batch again.
        """
        optimizer, tensors = self.optimizers[phase], self.tensors(phase)
        is_builtin = _is_builtin(optimizer)
        self._layer.refresh()
        before = [] if is_builtin else [tensor.detach().clone() for tensor in tensors.values()]
        pending = [first]

        def closure() -> Any:
            if pending and _are_equal(before, tensors.values()):
                loss, gradients = first
            else:
                self._release(tensors)
                loss, gradients = evaluate()
            pending.clear()
            self._attach(optimizer, tensors, gradients)
            return torch.tensor(loss, dtype=getattr(torch, self._layer.parameters.dtype.name))

        try:
            if not is_builtin:  # it may ignore the closure
                self._attach(optimizer, tensors, first[1])
            takes_closure = is_builtin or "closure" in inspect.signature(optimizer.step).parameters
            optimizer.step(**({"closure": closure} if takes_closure else {}))
        finally:
            self._release(tensors)

    def _like(self, array: Array, tensor: Any) -> Any:
        """Return a view of a flat array with the shape of a parameter."""
        view = self._device.tensor(array)
        if tensor.is_complex():
            return torch.view_as_complex(view.view(*tensor.shape, 2))
        return view.view(tensor.shape)

    def _attach(
        self,
        optimizer: object,
        tensors: Mapping[str, Any],
        gradients: Mapping[str, Array | TableRows],
    ) -> None:
        copy = not _is_builtin(optimizer)
        for name, tensor in tensors.items():
            gradient = gradients.get(name)
            if isinstance(gradient, TableRows):
                rows = to_gradient_tensor(gradient, tensor).to(copy=copy)
                tensor.grad = rows if accepts_sparse(optimizer, tensor) else rows.to_dense()
            elif gradient is not None:
                tensor.grad = self._like(gradient, tensor).to(tensor.dtype, copy=copy)
            else:
                tensor.grad = None

    def _release(self, tensors: Mapping[str, Any]) -> None:
        """Clear the gradients, and copy parameters with separate memory to the flat buffer."""
        parameters = self._layer.parameters
        for name, tensor in tensors.items():
            tensor.grad = None
            if not (tensor.is_floating_point() or tensor.is_complex()):
                continue
            if name not in self._views:
                self._views[name] = self._like(parameters.value(name), tensor)
            view = self._views[name]
            if tensor.data_ptr() != view.data_ptr():
                view.copy_(tensor.detach())
                if tensor.dtype == view.dtype:
                    tensor.data = view
        parameters.bindings[self._layer.name].accept_update()

    def evaluation_weights(self) -> dict[str, Array]:
        """Return the parameters that `eval()` of a schedule-free optimizer changes, by name.

        `train()` undoes the change only up to rounding, so the training weights are copied back.
        """
        weights: dict[str, Array] = {}
        for phase, optimizer in enumerate(self.optimizers):
            if not _is_schedule_free(optimizer):
                continue
            tensors = self.tensors(phase)
            value: Callable[[str], Any] = self._layer.parameters.value
            with self.running(f"{type(optimizer).__name__}.eval", 0, phase):
                self._layer.refresh()
                trained = {name: value(name).copy() for name in tensors}
                groups = [dict(group) for group in optimizer.param_groups]
                optimizer.eval()
                self._release(tensors)
                weights |= {n: value(n).copy() for n in tensors if (value(n) != trained[n]).any()}
                optimizer.train()
                self._release(tensors)
                for group, before in zip(optimizer.param_groups, groups, strict=True):
                    group.update(before)
                for name, array in trained.items():
                    value(name)[...] = array
        return weights

    # --- checkpoints ---
    def _state(self) -> dict[str, list[Any]]:
        return {
            "optimizers": [optimizer.state_dict() for optimizer in self.optimizers],
            "schedulers": [config.scheduler.state_dict() for config in self.schedulers],
            "layout": [
                [type(optimizer).__name__, *self.tensors(phase)]
                for phase, optimizer in enumerate(self.optimizers)
            ]
            + [type(config.scheduler).__name__ for config in self.schedulers],
        }

    def save(self, extra: Any) -> codec.Bytes:
        """Serialize the state of the optimizers and schedulers, together with `extra`, to bytes."""
        with self._device.working():
            state = self._state() | {"initial": self._initial}
            return codec.encode((state, extra), "configure_optimizers", self._known)

    def load(self, raw: codec.Bytes, change: ChangedRun | None = None) -> Any:
        """Restore the state from the bytes of `save`, and return the `extra` value saved with it.

        Args:
            change: If given, the current hyperparameters and schedules replace the saved ones.

        Raises:
            CheckpointError: The saved state belongs to other optimizers, schedulers or parameters.
            ConfigError: A changed hyperparameter cannot be applied.
        """
        with self.running("restoring the optimizers", 0):
            saved, extra = codec.decode(raw, "configure_optimizers", self._known, self._device.kind)
            if saved["layout"] != self._state()["layout"]:
                raise CheckpointError(
                    "the run to resume has other optimizers, schedulers or optimized parameters",
                    where="configure_optimizers",
                    remedy="restore them, or start a new run with this checkpoint as model.weights",
                )
            if change is not None:
                original = plain_values(self._hyperparameters(saved))
                for phase in range(len(self.optimizers)):
                    self._apply_changes(saved, phase, change)
                if changes := describe_changes(original, self._hyperparameters(saved)):
                    logger.status(f"configure_optimizers has changed: {changes}")
            elif changes := describe_changes(saved.get("initial", {}), self._initial):
                logger.routed_warning(
                    f"configure_optimizers has changed ({changes}), but the settings and "
                    "the code have not, so the run keeps the checkpoint's values; set "
                    "checkpoint.accept_changes = true to apply the new ones"
                )
            for config, state in zip(self.schedulers, saved["schedulers"], strict=True):
                config.scheduler.load_state_dict(state)
            for phase, state in enumerate(saved["optimizers"]):
                optimizer = self.optimizers[phase]
                optimizer.load_state_dict(state)
                if type(optimizer).load_state_dict is torch.optim.Optimizer.load_state_dict:
                    for index, tensor in enumerate(self.tensors(phase).values()):
                        undo_casts(optimizer.state.get(tensor, {}), state["state"].get(index))
        return extra

    def _hyperparameters(self, state: Mapping[str, Any], phase: int = -1) -> dict[str, Values]:
        """Return the parameter groups and scheduler states in `state` by title, without copying.

        Args:
            phase: Limits the result to one optimizer and its schedulers; -1 selects all.
        """
        parts = {
            f"{type(optimizer).__name__} {index}, group {number}": group
            for index, optimizer in enumerate(self.optimizers)
            for number, group in enumerate(state["optimizers"][index].get("param_groups", ()))
            if phase in (-1, index)
        }
        schedulers = zip(self._titled_schedulers.items(), state["schedulers"], strict=True)
        return parts | {title: part for (title, c), part in schedulers if phase in (-1, c.phase)}

    @property
    def _titled_schedulers(self) -> dict[str, SchedulerConfig]:
        return {f"{type(c.scheduler).__name__} {n}": c for n, c in enumerate(self.schedulers)}

    def _apply_changes(self, saved: dict[str, Any], phase: int, change: ChangedRun) -> None:
        """Give the saved state of one optimizer the current hyperparameters and schedule.

        Schedulers are replayed from the first step, as if the run had always had its new settings.
        That is impossible if one of them monitors a metric, so their saved states are kept then.
        """
        configs = {title: c for title, c in self._titled_schedulers.items() if c.phase == phase}
        parts = self._hyperparameters(saved, phase)
        initial = saved.get("initial") or self._estimate_initial(parts, phase, change)
        is_replayed = bool(configs) and not any(config.monitor for config in configs.values())
        if is_replayed:
            self._replay(configs, parts, change)
        for title, now in self._hyperparameters(self._state(), phase).items():
            part, before = parts.get(title, {}), initial.get(title, {})
            if is_replayed:
                keys = (
                    {*now} if title in configs else scheduled_keys(part, self._initial[title], now)
                )
                part.update({key: now.pop(key) for key in keys})
            elif title in configs and not configs[title].monitor:
                for key in sorted({*changed_keys(before, now)} - {*LEARNING_RATES}):
                    raise cannot_change(title, key, "another scheduler monitors a metric")
            merge_changes(part, before, now, title)

    def _estimate_initial(
        self, parts: dict[str, Values], phase: int, change: ChangedRun
    ) -> dict[str, Values]:
        """Return the initial hyperparameters of a checkpoint that lacks them."""
        optimizer = self.optimizers[phase]
        monitors = {bool(config.monitor) for config in self.schedulers if config.phase == phase}
        if change.has_new_model and _is_builtin(optimizer) and True not in monitors:
            return dict(plain_values(parts))  # training advances only the scheduled values
        return self._initial

    def _replay(
        self, configs: dict[str, SchedulerConfig], saved: dict[str, Values], change: ChangedRun
    ) -> None:
        """Advance new schedulers to the step at which the run resumes."""
        may_skip = len(self.optimizers) > 1  # a skipped optimizer skips its scheduler too
        with warnings.catch_warnings(action="ignore"):  # PyTorch expects optimizer steps
            for step in range(change.steps):
                for title, config in configs.items():
                    count = saved[title].get("last_epoch") if may_skip else None
                    is_done = count is not None and config.scheduler.last_epoch >= count
                    if config.is_due(step, change.epoch_steps) and not is_done:
                        config.scheduler.step()
