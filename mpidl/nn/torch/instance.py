"""Writes the source of a function that constructs a module like an existing one."""

from __future__ import annotations

import inspect
from collections import OrderedDict
from functools import partial
from itertools import product
from typing import Any

import torch
from torch.nn.modules.lazy import LazyModuleMixin
from torch.nn.parameter import is_lazy
from torch.nn.utils import parametrize

from mpidl.errors import ConfigError
from mpidl.nn.torch.amend import (
    amend_attributes,
    amend_layers,
    amend_tensors,
    named_layers,
    tensors_of,
)
from mpidl.nn.verify.attributes import find_differences, is_from, list_causes, user_attributes
from mpidl.nn.verify.sandbox import sandbox
from mpidl.own.signature import parameters_of
from mpidl.own.source import Definitions, Unwritable, is_plain

MAKER = "make"
# Makes a module of its parts, where nobody knows the arguments of its class any more
RESTORE = """
def restore(kind, values, parameters, buffers, parts):
    module = kind.__new__(kind)
    torch.nn.Module.__init__(module)
    vars(module).update(values)
    for name, size in parameters.items():
        value = None if size is None else torch.nn.Parameter(torch.zeros(size))
        module.register_parameter(name, value)
    for name, (size, persistent) in buffers.items():
        module.register_buffer(name, None if size is None else torch.zeros(size), persistent)
    for name, part in parts.items():
        module.add_module(name, part)
    return module
""".strip()


def write_module(module: Any) -> str:
    """The text of a file whose function `make` returns a module like this one.

    Args:
        module: Made by its class from arguments that it keeps as attributes, or of plain parts.

    Raises:
        ConfigError: What is made would differ.
    """
    reason: Exception | None = None
    with sandbox(module) as copy:
        for alone, whole in product((True, False), repeat=2):
            try:
                return _Maker(alone=alone, whole=whole).write(copy)
            except Unwritable as error:
                reason = error
    kind = type(module).__name__
    raise ConfigError(
        f"the model is an object of the class {kind}, and cannot be made again: {reason}",
        where="mpidl.fit",
        remedy="write a function that returns it, def net(): return ..., and say model=net; or "
        f'name the class, model={kind}, or model={{"name": {kind}, ...}} with its arguments',
    ) from reason


class _Maker:
    """Writes what makes a module.

    Args:
        alone: The file needs no other one of the program.
        whole: Classes make their objects from arguments; else these are made of their parts.
    """

    def __init__(self, *, alone: bool, whole: bool) -> None:
        self._found = Definitions(whole=alone)
        self._whole = whole

    def write(self, module: Any) -> str:
        """Return the text of the file.

        Raises:
            Unwritable: The module that it constructs has other layers or tensors.
        """
        self._found.add("torch", torch)
        if not self._whole:
            self._found.write(RESTORE)
        lines = [f"module = {self._expression(module)}"]
        new = _construct(self._text(module, lines))
        attributes = partial(amend_attributes, definitions=self._found)
        for amend in (amend_layers, amend_tensors, attributes):
            if amendments := list(amend(module, new)):
                lines += amendments
                new = _construct(self._text(module, lines))
        _compare(module, new)
        return self._text(module, lines)

    def _text(self, module: Any, lines: list[str]) -> str:
        head = f"def {MAKER}() -> {_class_of(module).__name__}:"  # says what `forward` takes
        return self._found.text() + "\n" + "\n    ".join([head, *lines, "return module"]) + "\n"

    def _expression(self, module: Any) -> str:
        kind = _class_of(module)
        self._found.add(kind.__name__, kind)
        parts = {name: part for name, part in module._modules.items() if part is not None}
        if parametrize.is_parametrized(module):
            del parts["parametrizations"]
        if kind is torch.nn.Sequential:
            return self._sequence(parts)
        if not parts and kind.__module__.startswith("torch.nn."):
            if isinstance(module, LazyModuleMixin):
                return _lazy_expression(module)
            return f"{kind.__name__}({module.extra_repr()})"
        arguments = self._arguments(module, parts) if self._whole else self._parts(module, parts)
        return f"{'' if self._whole else 'restore'}{arguments}"

    def _sequence(self, parts: dict[str, Any]) -> str:
        made = {name: self._expression(part) for name, part in parts.items()}
        if list(made) == [str(index) for index in range(len(made))]:
            return f"Sequential({', '.join(made.values())})"
        self._found.add("OrderedDict", OrderedDict)
        pairs = ", ".join(f"({name!r}, {text})" for name, text in made.items())
        return f"Sequential(OrderedDict([{pairs}]))"

    def _arguments(self, module: Any, parts: dict[str, Any]) -> str:
        """A call of its class with what it keeps of the arguments."""
        given = []
        hyperparameters = vars(module).get("_hparams_initial")  # of a LightningModule
        kept = vars(module) | (hyperparameters if isinstance(hyperparameters, dict) else {})
        for name, argument in parameters_of(_class_of(module)).items():
            if name in parts:
                given.append(f"{name}={self._expression(parts[name])}")
            elif is_plain(kept.get(name, self)):
                given.append(f"{name}={kept[name]!r}")
            elif argument.default is inspect.Parameter.empty:
                raise Unwritable(f"it does not keep the argument {name!r} of its class")
        return f"{_class_of(module).__name__}({', '.join(given)})"

    def _parts(self, module: Any, parts: dict[str, Any]) -> str:
        """A call of `restore`."""
        tensors = (*module._parameters.values(), *module._buffers.values())
        if parametrize.is_parametrized(module) or any(map(is_lazy, tensors)):
            raise Unwritable(f"{type(module).__name__} has parametrized or lazy tensors")
        attributes = user_attributes(module).items()
        values = [f"{name!r}: {self._value(name, value)}" for name, value in attributes]
        sizes = {name: _size(tensor) for name, tensor in module._parameters.items()}
        buffers = {
            name: (_size(tensor), name not in module._non_persistent_buffers_set)
            for name, tensor in module._buffers.items()
        }
        inner = [f"{name!r}: {self._expression(part)}" for name, part in parts.items()]
        made = f"{{{', '.join(values)}}}, {sizes}, {buffers}, {{{', '.join(inner)}}}"
        return f"({type(module).__name__}, {made})"

    def _value(self, name: str, value: Any) -> str:
        """An attribute: a constant, or a function or class."""
        if is_plain(value):
            return repr(value)
        if not isinstance(getattr(value, "__name__", None), str):
            raise Unwritable(f"its attribute {name!r} is not a plain constant")
        self._found.add(value.__name__, value)
        return str(value.__name__)


def _class_of(module: Any) -> Any:
    """Return the class to construct; mpidl's `SyncBatchNorm` is only needed in a loop."""
    if is_from(type(module), "mpidl") and type(module).__name__ == "SyncBatchNorm":
        return torch.nn.SyncBatchNorm
    return parametrize.type_before_parametrizations(module)


def _size(tensor: Any) -> tuple[int, ...] | None:
    return None if tensor is None else tuple(tensor.shape)


def _lazy_expression(layer: Any) -> str:
    """Return the constructor call of a lazy layer, whose `repr` shows other arguments."""
    values = vars(layer) | {"bias": getattr(layer, "bias", None) is not None}
    names = [name for name in parameters_of(type(layer)) if name in values]
    return f"{type(layer).__name__}({', '.join(f'{name}={values[name]!r}' for name in names)})"


def _construct(text: str) -> Any:
    names: dict[str, Any] = {"__name__": MAKER}
    try:
        exec(compile(text, "<module>", "exec"), names)
        return names[MAKER]()
    except Exception as error:
        raise Unwritable(f"{type(error).__name__}: {error}") from error


def _compare(module: Any, new: Any) -> None:
    """Compare the classes of the layers and the shapes of the parameters."""
    lazy = {name for name, tensor in tensors_of(new).items() if is_lazy(tensor)}
    if differences := find_differences(_structure(module, lazy), _structure(new, lazy)):
        raise Unwritable(f"a module with the same arguments differs in {list_causes(differences)}")


def _structure(module: Any, lazy: set[str]) -> dict[str, Any]:
    structure: dict[str, Any] = {}
    for path, layer in named_layers(module).items():
        kind = getattr(layer, "cls_to_become", None) or _class_of(layer)
        structure[f"the layer {path!r}"] = kind.__name__
    first_names: dict[int, str] = {}
    for name, parameter in module.named_parameters(remove_duplicate=False):
        shape = None if name in lazy or is_lazy(parameter) else parameter.shape
        structure[f"the parameter {name!r}"] = shape, first_names.setdefault(id(parameter), name)
    for path, layer in named_layers(module).items():
        for key in layer._buffers:  # its shape may have changed since the construction
            structure[f"the buffer {f'{path}.{key}'.lstrip('.')!r}"] = True
    return structure
