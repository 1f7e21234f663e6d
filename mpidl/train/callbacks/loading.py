"""Constructs and validates callbacks, and gives their hooks a copy of the PyTorch module."""

from __future__ import annotations

import copy
import difflib
import inspect
import traceback
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mpidl.base.messages import list_names
from mpidl.config.callbacks import CALLBACKS, callback_code
from mpidl.errors import ConfigError, nearest
from mpidl.models.weights.module import find_converted, find_module_source
from mpidl.nn import Model

if TYPE_CHECKING:
    from mpidl.train.callbacks.watch import ChangeWatch


class ModuleCopy:
    """A lazily built copy of the PyTorch module, so that callbacks cannot affect training."""

    def __init__(self, model: Model) -> None:
        self._model = model
        self._module: Any = None
        self._attributes: Any = None
        self._watch: ChangeWatch | None = None  # None: the copy is out of date

    def get(self) -> Any:
        """Return the copy of the module, with the current weights and in evaluation mode.

        Raises:
            ConfigError: The model is not a module, or this rank has only a part of it.
        """
        source = find_module_source(self._model)
        if source is None:
            raise ConfigError("the model is not a PyTorch module", setting="model.name")
        if self._model.parameters.gathers_in_passes:
            what = "no rank has the whole module with ZeRO stage 3"
            raise ConfigError(what, setting="sync.stage", remedy="load run.checkpoint instead")
        if self._watch is None:
            from mpidl.train.callbacks.watch import ChangeWatch

            if find_converted(self._model) is None:
                self._copy_layer(source)
            else:
                if self._module is None:
                    self._module = copy.deepcopy(source.module)
                self._module.load_state_dict(source.state_dict(self._model))
            self._watch = ChangeWatch(self._module)
        return self._watch.in_eval_mode()

    def _copy_layer(self, layer: Any) -> None:
        import torch

        from mpidl.adapter.device import device_of
        from mpidl.adapter.tracking.attributes import Attributes, decode_state
        from mpidl.adapter.tracking.factory import named_tensors

        if self._module is None:
            self._module = layer.new_module()
            stored = self._module.state_dict(keep_vars=True).values()
            self._stored = {id(tensor) for tensor in stored if isinstance(tensor, torch.Tensor)}
            self._attributes = Attributes(self._module, self._stored)
        changes = decode_state(layer.export_state().data, layer.title).changes
        self._attributes.restore(changes, self._stored)
        with device_of(self._model.ops).working():
            layer.refresh()
            current = named_tensors(layer.module)
            for name, tensor in named_tensors(self._module).items():
                tensor.data = current.get(name, tensor).detach().to("cpu", copy=True)
                tensor.grad = None
                if isinstance(tensor, torch.nn.Parameter):
                    tensor.requires_grad_(current.get(name, tensor).requires_grad)

    def expire(self) -> ConfigError | None:
        """Mark the copy as out of date. Return an error if a callback has changed it."""
        watch, self._watch = self._watch, None
        names = [] if watch is None else watch.finish()
        if not names:
            return None
        # Caches change in any pass, but batch norm statistics do not change in evaluation mode.
        harmless = getattr(find_module_source(self._model), "harmless", ())
        ignored = {*harmless} - dict(self._module.named_buffers()).keys()
        if not (names := [name for name in names if name not in ignored]):
            return None
        return ConfigError(
            f"run.module is a copy, so a callback's change of {list_names(names)} would be lost",
            setting="callbacks",
            remedy="make the change in the module's own code, using mpidl.step.current(); to "
            "experiment, change copy.deepcopy(run.module)",
        )


HOOKS = (
    *("on_train_start", "on_step_end", "on_validation_end"),
    *("on_epoch_end", "on_checkpoint", "on_train_end"),
)
_STATE = ("state_dict", "load_state_dict")
_PACKAGE = f"{Path(__file__).parents[2]}/"


def load_callbacks(
    entries: Sequence[Mapping[str, Any]], objects: Sequence[Any], *, is_root: bool
) -> dict[str, Any]:
    """Return the callbacks that run on this rank, keyed by their names in checkpoints.

    Args:
        entries: The entries of `train.callbacks` that refer to a user's class or function.
        objects: Callback objects that were passed in from Python.

    Raises:
        ConfigError: A callback cannot be constructed, or has an invalid hook.
    """
    titles = [entry["name"].rpartition(":")[2] for entry in entries]
    titles += [getattr(item, "__name__", type(item).__name__) for item in objects]
    sources = [*(callback_code(entry).load() for entry in entries), *objects]
    callbacks = {}
    for index, (title, source) in enumerate(zip(titles, sources, strict=True)):
        if not is_root and not getattr(source, "all_ranks", False):
            continue
        name = f"{title}-{count + 1}" if (count := titles[:index].count(title)) else title
        callback = _construct(name, source, entries[index]) if index < len(entries) else source
        if getattr(callback, "all_ranks", False) != getattr(source, "all_ranks", False):
            raise _invalid(name, "all_ranks must be an attribute of the class", "move it there")
        _check_hooks(name, callback)
        callbacks[name] = callback
    return callbacks


def _construct(name: str, factory: Any, entry: Mapping[str, Any]) -> Any:
    try:
        return factory(**{key: entry[key] for key in entry if key not in ("name", "code")})
    except Exception as error:
        raise callback_failure(name, "the constructor", error, "check its arguments") from error


def _check_hooks(name: str, callback: Any) -> None:
    if inspect.isclass(callback):
        raise _invalid(name, "expected an object, but got its class", f"pass {name}()")
    known = (*HOOKS, *_STATE)
    for key in dir(callback):
        if key in known or key.startswith("_"):
            continue
        is_similar = key.startswith("on_") or f"on_{key}" in HOOKS
        is_similar |= bool(difflib.get_close_matches(key, known, 1, 0.85))
        if is_similar and inspect.isroutine(inspect.getattr_static(callback, key, None)):
            remedy = f"{nearest(key, known)}; start the name of a helper method with an underscore"
            raise _invalid(name, f"{key} is not a hook", remedy)
    hooks = [hook for hook in HOOKS if hasattr(callback, hook)]
    if not hooks:
        raise _invalid(name, "a callback must have a hook", f"define one of {', '.join(HOOKS)}")
    for hook in hooks:
        try:
            inspect.signature(getattr(callback, hook)).bind(None)
        except TypeError:
            remedy = f"write def {hook}(self, run)"
            raise _invalid(name, f"{hook} must take one argument", remedy) from None
    if sum(hasattr(callback, method) for method in _STATE) == 1:
        what = "a callback must define both or neither of state_dict and load_state_dict"
        raise _invalid(name, what, "add the missing method")


def _invalid(name: str, what: str, remedy: str) -> ConfigError:
    return ConfigError(what, where=f"callback {name}", setting=CALLBACKS, remedy=remedy)


def callback_failure(name: str, method: str, error: BaseException, remedy: str) -> ConfigError:
    """Return an error with the traceback of a callback's exception."""
    frames = traceback.extract_tb(error.__traceback__)
    lines = traceback.format_list([f for f in frames if not f.filename.startswith(_PACKAGE)][-20:])
    trace = f"\nTraceback (most recent call last):\n{''.join(lines).rstrip()}" if lines else ""
    return _invalid(name, f"{method} fails: {type(error).__name__}: {error}{trace}", remedy)
