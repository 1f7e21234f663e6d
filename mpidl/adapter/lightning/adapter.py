"""Runs the step methods of a LightningModule, and returns their loss and logged values."""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from functools import cache, partial
from typing import Any

import torch

from mpidl import step
from mpidl.adapter.lightning.classes import defines, lightning_bases
from mpidl.adapter.lightning.support import EPOCH_REMEDY, STEPS, TrainerView, unsupported
from mpidl.adapter.step.terms import LOSS, RESERVED, to_number

_REMEDY = "log the value of the batch, or use mpidl.step.over_dataset"


def read_metric_states(metric: Any, name: str) -> list[Any]:
    """Return a TorchMetrics metric's states as tensors to concatenate over micro-batches.

    Raises:
        ConfigError: The metric's states cannot be merged exactly across micro-batches.
    """
    from torchmetrics import Metric
    from torchmetrics.utilities.data import dim_zero_cat, dim_zero_mean

    kind, where = type(metric).__name__, f"self.log({name!r})"
    if not metric._reductions or sum(isinstance(part, Metric) for part in metric.modules()) > 1:
        raise unsupported(f"the metric {kind}, which wraps other metrics", where, _REMEDY)
    states = []
    for key, reduce in metric._reductions.items():
        state = getattr(metric, key)
        if reduce is dim_zero_mean or (isinstance(state, list) and reduce is not dim_zero_cat):
            raise unsupported(f"the state {key} of the metric {kind}", where, _REMEDY)
        states.append((dim_zero_cat(state) if reduce is dim_zero_cat else state[None]).detach())
    return states


def compute_metric(metric: Any, *states: Any) -> Any:
    """Compute a TorchMetrics metric from concatenated states, and then reset the metric."""
    from torchmetrics.utilities.data import dim_zero_cat

    for (key, reduce), state in zip(metric._reductions.items(), states, strict=True):
        if reduce is dim_zero_cat:
            state = [state] if isinstance(getattr(metric, key), list) else state
        elif reduce is not None:
            state = reduce(state)
        setattr(metric, key, state)
    metric._update_count, metric._computed = 1, None
    try:
        with torch.no_grad():
            return metric.compute()
    finally:
        metric.reset()


_REDUCTIONS = {"sum": torch.sum, "min": torch.min, "max": torch.max}
_REDUCE_FUNCTIONS = (torch.mean, sum, min, max, *_REDUCTIONS.values())


class LoggedValues:
    """Collects the `self.log` calls of one call of `training_step` or `validation_step`.

    Args:
        is_training_step: Selects Lightning's defaults of `on_step` and `on_epoch`.
    """

    def __init__(self, *, is_training_step: bool) -> None:
        self._at = step.current()
        self._is_training_step = is_training_step
        self._means: dict[str, tuple[float, float]] = {}
        self._reduced: dict[str, tuple[Callable[..., Any], list[float]]] = {}
        self._metrics: dict[str, Any] = {}

    def add(
        self,
        name: str,
        value: Any,
        on_step: bool | None = None,
        on_epoch: bool | None = None,
        reduce_fx: Any = "mean",
        batch_size: int | None = None,
        **ignored: Any,
    ) -> None:
        """Record a call of `self.log`. Lightning's display and distributed options are ignored."""
        where = f"self.log({name!r})"
        reduction = str(getattr(reduce_fx, "__name__", reduce_fx)).lower().replace("avg", "mean")
        is_builtin = isinstance(reduce_fx, str) or reduce_fx in _REDUCE_FUNCTIONS
        if not is_builtin or reduction not in ("mean", *_REDUCTIONS):
            raise unsupported(f"reduce_fx={reduce_fx!r}", where, "use mean, sum, min or max")
        library = sys.modules.get("torchmetrics")
        is_metric = library is not None and isinstance(value, library.Metric)
        for key in self._keys(name, on_step, on_epoch, where):
            is_epoch = key.startswith(step.EPOCH_MEAN)
            if is_epoch and (is_metric or reduction != "mean"):
                what = "a torchmetrics object" if is_metric else f"reduce_fx={reduction!r}"
                raise unsupported(
                    f"on_epoch=True with {what} in training_step", where, EPOCH_REMEDY
                )
            accumulates = is_epoch or self._at.split != "train"  # else the last call counts
            if is_metric:
                self._metrics[key] = value
            elif reduction == "mean":
                weight = len(self._at.samples) or 1 if batch_size is None else float(batch_size)
                total, count = self._means.get(key, (0, 0)) if accumulates else (0, 0)
                kind = value.device.type if torch.is_tensor(value) and not value.is_cpu else ""
                number = to_number(name, value, where, kind)  # the host does not wait for a GPU
                self._means[key] = total + number * weight, count + weight
            else:
                earlier = self._reduced[key][1] if accumulates and key in self._reduced else []
                values = [*earlier, to_number(name, value, where)]
                self._reduced[key] = _REDUCTIONS[reduction], values

    def _keys(
        self, name: str, on_step: bool | None, on_epoch: bool | None, where: str
    ) -> list[str]:
        """Return the names under which Lightning would pass a logged value to its loggers."""
        on_step = self._is_training_step if on_step is None else on_step
        on_epoch = not self._is_training_step if on_epoch is None else on_epoch
        if not on_epoch and not (on_step and self._is_training_step):
            what = "on_epoch=False here, because the value would be logged nowhere"
            raise unsupported(what, where, "set on_epoch=True")
        plain = f"logged_{name}" if name in (LOSS, *RESERVED) else name
        if self._at.split != "train":
            return [plain, f"{name}_epoch"] if on_step and on_epoch else [plain]
        if on_step and on_epoch:
            return [f"{name}_step", f"{step.EPOCH_MEAN}{name}_epoch"]
        return [plain if on_step else step.EPOCH_MEAN + plain]

    def take_terms(self) -> dict[str, Any]:
        """Return the logged values and reset the logged metrics. Collective during training."""
        parts: dict[str, tuple[Callable[..., Any], list[Any]]] = {
            key: (function, [torch.tensor(values, dtype=torch.float64)])
            for key, (function, values) in self._reduced.items()
        }
        for key, metric in self._metrics.items():
            if metric._update_count:
                parts[key] = partial(compute_metric, metric), read_metric_states(metric, key)
        for metric in self._metrics.values():  # afterwards: a MetricCollection shares states
            metric.reset()
        if self._at.split != "train" or not parts:
            return self._means | {key: step.over_dataset(f, *t) for key, (f, t) in parts.items()}
        # One gather for all, because each one may repeat the forward passes.
        gathered = step.gather({key: tensors for key, (_, tensors) in parts.items()})
        return self._means | {key: f(*gathered[key]) for key, (f, _) in parts.items()}


_TRAINING, _VALIDATION, _TEST, _PREDICTION = STEPS
_LOSS_NAME = re.compile(r"(val|valid|validation|test|logged)[_/]loss")
_MODES = "_mpidl_eval_mode"  # attribute with the names of the submodules that train in eval mode
_logged: ContextVar[LoggedValues | None] = ContextVar("logged", default=None)
_signature = cache(inspect.signature)
Lookup = Callable[[str], Callable[..., Any]]


def attach_trainer(module: Any) -> None:
    """Set `trainer` and `log` on a new LightningModule and on the LightningModules it contains."""
    view = TrainerView()
    for part in module.modules():
        cls: type = type(part)
        if lightning_bases(cls):
            vars(part).update(_trainer=view, log=_Log(part))
        elif vars(part).get("_enable_compute_groups") is True:
            # A MetricCollection merges the metrics that agree on its first batch, which would be
            # another small micro-batch on each rank.
            part._enable_compute_groups = False
    _record_modes(module)


class _Log:
    """Replaces the `log` method of one LightningModule. Calls outside a step method are ignored."""

    __slots__ = ("_module",)  # not part of the module's state

    def __init__(self, module: Any) -> None:
        self._module = module

    def __call__(self, *args: Any, **kwargs: Any) -> None:
        module = self._module
        if not isinstance(module._trainer, TrainerView):  # a real Trainer has taken it over
            type(module).log(module, *args, **kwargs)
        elif (logged := _logged.get()) is not None:
            arguments = _signature(type(module).log).bind(module, *args, **kwargs).arguments
            del arguments["self"]
            logged.add(**arguments)


def _record_modes(module: Any) -> None:
    vars(module)[_MODES] = tuple(name for name, part in module.named_modules() if not part.training)


def call_lightning(module: Any, method: str, batch: Any, lookup: Lookup) -> Any:
    """Call a step method of a LightningModule. `attach_trainer` must have been called first.

    Args:
        method: Name of the step method. On the test set, "validation_step" also selects
            `test_step`.
        lookup: Returns the method of the module with a given name, possibly compiled.

    Returns:
        The result in the form that mpidl expects from the same method of a plain module.
    """
    call = partial(_call, module, lookup, batch)
    if method == _PREDICTION:
        with torch.no_grad():
            return call(method)
    if method == _TRAINING:
        return _train(module, call)
    candidates = (_TEST, _VALIDATION) if step.current().split == "test" else (_VALIDATION,)
    name = next((name for name in candidates if defines(module, name)), None)
    if name is None:
        return {}
    with torch.no_grad():
        loss, terms = _collect(call, name)
    losses = [key for key in terms if _LOSS_NAME.fullmatch(key)]
    if len(losses) == 1:
        loss = terms[losses[0]]
    elif not (isinstance(loss, torch.Tensor) and loss.dim() == 0):
        loss = None
    return {LOSS: loss, **terms}


def _train(module: Any, call: Callable[[str], Any]) -> Any:
    """Run `training_step`, restoring each submodule's train or eval mode as Lightning does."""
    in_eval_mode = set(vars(module)[_MODES])
    for name, part in module.named_modules():
        if part.training == (name in in_eval_mode):
            part.training = not part.training
    loss, terms = _collect(call, _TRAINING)
    _record_modes(module)
    return {LOSS: loss, **terms}


def _collect(call: Callable[[str], Any], method: str) -> tuple[Any, dict[str, Any]]:
    """Run a step method, and return its loss and the values that it logs."""
    logged = LoggedValues(is_training_step=method == _TRAINING)
    token = _logged.set(logged)
    try:
        result = call(method)
    finally:
        _logged.reset(token)
    return result.get(LOSS) if isinstance(result, Mapping) else result, logged.take_terms()


def _call(module: Any, lookup: Lookup, batch: Any, method: str) -> Any:
    is_indexed = _takes_index(getattr(type(module), method))
    return lookup(method)(batch, *([step.current().batch] if is_indexed else []))


@cache
def _takes_index(function: Any) -> bool:
    parameters = inspect.signature(function).parameters.values()
    positional = [p for p in parameters if p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)]
    return len(positional) > 2 or any(p.kind == p.VAR_POSITIONAL for p in parameters)
