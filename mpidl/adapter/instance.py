"""Generates the source code of a function that reconstructs an existing PyTorch module.

The `amend_*` functions emit statements that repeat changes made after construction, such as weight
tying and pruning.
"""

from __future__ import annotations

import inspect
import zlib
from collections import OrderedDict
from collections.abc import Iterator
from functools import partial
from itertools import product
from typing import Any

import torch
from torch.nn.modules.lazy import LazyModuleMixin
from torch.nn.parameter import is_lazy
from torch.nn.utils import parametrize

from mpidl.adapter.verify.attributes import (
    find_differences,
    freeze_value,
    is_from,
    list_causes,
    sandbox,
    user_attributes,
)
from mpidl.base.patches import private
from mpidl.base.usercode.signature import parameters_of
from mpidl.base.usercode.source import Definitions, Unwritable, is_plain
from mpidl.errors import ConfigError

MAX_CONSTANT = 1000  # characters
UTILS = "torch.nn.utils"


def named_layers(module: Any) -> dict[str, Any]:
    """Return the submodules by path; a shared one appears under each of its paths."""
    return dict(module.named_modules(remove_duplicate=False))


def tensors_of(module: Any) -> dict[str, Any]:
    """Return the parameters and buffers by name; a shared one appears under each of its names."""
    parameters = module.named_parameters(remove_duplicate=False)
    return dict((*parameters, *module.named_buffers(remove_duplicate=False)))


def _layer(path: str) -> str:
    return f"module.get_submodule({path!r})" if path else "module"


def _tensor(name: str) -> str:
    path, _, key = name.rpartition(".")
    return f"getattr({_layer(path)}, {key!r})"


def _assign(name: str, value: str) -> str:
    path, _, key = name.rpartition(".")
    return f"setattr({_layer(path)}, {key!r}, {value})"


def reparametrizations(layer: Any) -> Iterator[tuple[str, str]]:
    """Yield (function, arguments) for each reparametrization of a layer, such as weight norm."""
    for hook in private.forward_pre_hooks(layer).values():
        kind = type(hook).__name__
        if (pruned := private.pruned_name(hook)) is not None:
            yield "prune.identity", repr(pruned)  # the mask is a buffer
        elif kind == "WeightNorm":
            yield "weight_norm", f"{hook.name!r}, {hook.dim}"
        elif kind == "SpectralNorm":
            yield "spectral_norm", f"{hook.name!r}, {_spectral_options(hook)}"
    for name, chain in layer.parametrizations.items() if parametrize.is_parametrized(layer) else ():
        for step in chain:
            kind = private.parametrization_name(step)
            if kind == "weight_norm":
                yield "parametrizations.weight_norm", f"{name!r}, {step.dim}"
            elif kind == "spectral_norm":
                options = _spectral_options(step) if hasattr(step, "n_power_iterations") else ""
                yield "parametrizations.spectral_norm", f"{name!r}, {options}"
            elif kind == "orthogonal":
                options = (
                    f"{step.orthogonal_map.name!r}, use_trivialization={hasattr(step, 'base')}"
                )
                yield "parametrizations.orthogonal", f"{name!r}, {options}"


def _spectral_options(norm: Any) -> str:
    return f"{norm.n_power_iterations}, {norm.eps!r}, {norm.dim}"


def amend_layers(module: Any, new: Any) -> Iterator[str]:
    """Yield source lines that give `new` the shared layers and reparametrizations of `module`."""
    new_layers, first_paths = named_layers(new), dict[int, str]()
    for path, layer in named_layers(module).items():
        first = first_paths.setdefault(id(layer), path)
        if path not in new_layers:
            continue
        if first != path:
            if new_layers.get(first) is not new_layers[path]:
                yield _assign(path, _layer(first))
            continue
        present = list(reparametrizations(new_layers[path]))
        for function, arguments in reparametrizations(layer):
            if (function, arguments) not in present:
                if function.startswith("prune."):
                    yield f"from {UTILS} import prune  # which `import torch` omits"
                yield f"{UTILS}.{function}({_layer(path)}, {arguments})"


def amend_tensors(module: Any, new: Any) -> Iterator[str]:
    """Yield source lines that give `new` the weight tying, dtypes and freezing of `module`."""
    new_tensors, first_names = tensors_of(new), dict[int, str]()
    for name, tensor in tensors_of(module).items():
        first, other = first_names.setdefault(id(tensor), name), new_tensors.get(name)
        if other is None or first not in new_tensors:
            continue
        if first != name:
            if new_tensors[first] is not other:
                yield _assign(name, _tensor(first))
            continue
        if tensor.dtype != other.dtype:
            yield f"{_tensor(name)}.data = {_tensor(name)}.data.to({tensor.dtype})"
        if isinstance(tensor, torch.nn.Parameter) and tensor.requires_grad != other.requires_grad:
            yield f"{_tensor(name)}.requires_grad = {tensor.requires_grad}"


def amend_attributes(module: Any, new: Any, definitions: Definitions) -> Iterator[str]:
    """Yield source lines that give `new` the constant and function attributes of `module`."""
    new_layers = named_layers(new)
    for path, layer in module.named_modules():
        other = new_layers.get(path)
        if other is None or isinstance(other, LazyModuleMixin):
            continue
        for name, value in user_attributes(layer).items():
            if name in vars(other) and freeze_value(value) == freeze_value(vars(other)[name]):
                continue
            if text := _spell(value, f"{path}.{name}", definitions):
                yield f"vars({_layer(path)})[{name!r}] = {text}"


def _spell(value: Any, place: str, definitions: Definitions) -> str:
    """Return Python source for a constant or a named function, or "" for any other value."""
    if not isinstance(value, torch.Tensor) and is_plain(value):
        return repr(value) if len(repr(value)) <= MAX_CONSTANT else ""
    name = getattr(value, "__name__", None)
    if not callable(value) or not isinstance(name, str) or not name.isidentifier():
        return ""
    if hasattr(value, "__func__"):  # a bound method belongs to this instance
        return ""
    # Use a unique alias, so that a failed attempt cannot leave another name undefined.
    alias = f"{name}_{zlib.crc32(place.encode()):08x}"
    try:
        definitions.add(alias, value)
    except Unwritable:
        return ""
    return alias


MAKER = "make"
# Rebuilds a module from its attributes if the constructor arguments cannot be recovered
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
    """Return Python source code with a function `make` that reconstructs `module`.

    Args:
        module: A module that keeps its constructor arguments as attributes, or whose attributes are
            plain constants and submodules.

    Raises:
        ConfigError: The module cannot be reconstructed exactly.
    """
    reason: Exception | None = None
    with sandbox(module) as copy:
        for alone, whole in product((True, False), repeat=2):
            try:
                return _SourceWriter(alone=alone, whole=whole).write(copy)
            except Unwritable as error:
                reason = error
    kind = type(module).__name__
    raise ConfigError(
        f"the model is an object of the class {kind}, and cannot be reconstructed: {reason}",
        where="mpidl.fit",
        remedy="write a function that returns it, def net(): return ..., and pass model=net; or "
        f'pass the class, model={kind}, or model={{"name": {kind}, ...}} with its arguments',
    ) from reason


class _SourceWriter:
    """Writes the source that constructs a module.

    Args:
        alone: Make the file self-contained, without imports of the user's other files.
        whole: Call constructors. Otherwise modules are rebuilt from their attributes by `restore`.
    """

    def __init__(self, *, alone: bool, whole: bool) -> None:
        self._definitions = Definitions(whole=alone)
        self._whole = whole

    def write(self, module: Any) -> str:
        """Return Python source code that reconstructs `module`.

        Raises:
            Unwritable: The generated code builds a module with different layers or tensors.
        """
        self._definitions.add("torch", torch)
        if not self._whole:
            self._definitions.write(RESTORE)
        lines = [f"module = {self._expression(module)}"]
        new = _construct(self._text(module, lines))
        attributes = partial(amend_attributes, definitions=self._definitions)
        for amend in (amend_layers, amend_tensors, attributes):
            if amendments := list(amend(module, new)):
                lines += amendments
                new = _construct(self._text(module, lines))
        _compare(module, new)
        return self._text(module, lines)

    def _text(self, module: Any, lines: list[str]) -> str:
        head = f"def {MAKER}() -> {_class_of(module).__name__}:"  # for `FieldArguments.of`
        return (
            self._definitions.text() + "\n" + "\n    ".join([head, *lines, "return module"]) + "\n"
        )

    def _expression(self, module: Any) -> str:
        kind = _class_of(module)
        self._definitions.add(kind.__name__, kind)
        children = private.submodule_table(module).items()
        parts = {name: part for name, part in children if part is not None}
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
        sources = {name: self._expression(part) for name, part in parts.items()}
        if list(sources) == [str(index) for index in range(len(sources))]:
            return f"Sequential({', '.join(sources.values())})"
        self._definitions.add("OrderedDict", OrderedDict)
        pairs = ", ".join(f"({name!r}, {text})" for name, text in sources.items())
        return f"Sequential(OrderedDict([{pairs}]))"

    def _arguments(self, module: Any, parts: dict[str, Any]) -> str:
        """Return the source of a constructor call, with arguments read from module attributes."""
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
        """Return the argument list of a `restore` call for the module."""
        parameters, stored = private.parameter_table(module), private.buffer_table(module)
        tensors = (*parameters.values(), *stored.values())
        if parametrize.is_parametrized(module) or any(map(is_lazy, tensors)):
            raise Unwritable(f"{type(module).__name__} has parametrized or lazy tensors")
        attributes = user_attributes(module).items()
        values = [f"{name!r}: {self._value(name, value)}" for name, value in attributes]
        sizes = {name: _size(tensor) for name, tensor in parameters.items()}
        buffers = {
            name: (_size(tensor), name not in private.non_persistent_names(module))
            for name, tensor in stored.items()
        }
        inner = [f"{name!r}: {self._expression(part)}" for name, part in parts.items()]
        arguments = f"{{{', '.join(values)}}}, {sizes}, {buffers}, {{{', '.join(inner)}}}"
        return f"({type(module).__name__}, {arguments})"

    def _value(self, name: str, value: Any) -> str:
        """Return the source of an attribute: a constant, a function or a class."""
        if is_plain(value):
            return repr(value)
        if not isinstance(getattr(value, "__name__", None), str):
            raise Unwritable(f"its attribute {name!r} is not a plain constant")
        self._definitions.add(value.__name__, value)
        return str(value.__name__)


def _class_of(module: Any) -> Any:
    """Return the class to construct. mpidl's `SyncBatchNorm` is replaced by PyTorch's class."""
    if is_from(type(module), "mpidl") and type(module).__name__ == "SyncBatchNorm":
        return torch.nn.SyncBatchNorm
    return parametrize.type_before_parametrizations(module)


def _size(tensor: Any) -> tuple[int, ...] | None:
    return None if tensor is None else tuple(tensor.shape)


def _lazy_expression(layer: Any) -> str:
    """Return the constructor call of a lazy layer, whose `repr` shows the wrong arguments."""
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
    """Raise Unwritable if the two modules differ in their layer classes or parameter shapes."""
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
        # Shapes may have changed. The table of a TorchScript module is not iterable.
        for key in private.buffer_table(layer).keys():
            structure[f"the buffer {f'{path}.{key}'.lstrip('.')!r}"] = True
    return structure
