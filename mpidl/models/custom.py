"""Models of a user's own: `model.name = "net.py:Net"`.

`Net` is a PyTorch module, or a function that returns layers or such a module. Its arguments are
options of the section `[model]`. What it does not get from there it is given where it asks for it:
`input_shape` and `outputs`, as our models do.
"""

from __future__ import annotations

import inspect
import math
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Literal

import msgspec

from mpidl.errors import ConfigError, MpidlError
from mpidl.extras import load_extra
from mpidl.models import Samples, Shape, Split
from mpidl.models.arguments import FieldArguments
from mpidl.nn import Layer
from mpidl.nn.frozen import TORCH
from mpidl.nn.torch.lightning.classes import defines
from mpidl.own.code import Code, explain
from mpidl.own.signature import OwnOptions, make_options, parameters_of

GIVEN = {"input_shape": "the shape of a sample", "outputs": "the number of classes or channels"}
TAKEN = dict.fromkeys(("name", "size", "weights", "code"), "a setting of every model")


MODULE = "synchronized", "compile", "kernels"
_stored_kernels: ContextVar[str] = ContextVar("stored_kernels", default="")


@contextmanager
def as_stored(parameter_names: Collection[str]) -> Iterator[None]:
    """Build modules with the kernels that a checkpoint with these parameters was trained with.

    Releases differ in which modules they convert, so `kernels = "auto"` must not decide again.
    """
    in_pytorch = any(name.startswith(f"{TORCH}1.") for name in parameter_names)
    token = _stored_kernels.set("pytorch" if in_pytorch else "mpidl" if parameter_names else "")
    try:
        yield
    finally:
        _stored_kernels.reset(token)


class ModuleOptions(OwnOptions, frozen=True):
    """Options of every PyTorch module.

    Attributes:
        synchronized: Let its batch norms take their statistics over the batches of all ranks.
        compile: Compile it by torch.compile, which needs a C++ compiler: a minute at the beginning
            for faster steps.
        kernels: What computes it: "pytorch" (the default), "mpidl" for layers of ours that do the
            same, or "auto" for these where every operation has a counterpart.
    """

    synchronized: bool | msgspec.UnsetType = msgspec.UNSET
    compile: bool | msgspec.UnsetType = msgspec.UNSET
    kernels: Literal["auto", "mpidl", "pytorch"] | msgspec.UnsetType = msgspec.UNSET


def _make_disposable(make: Callable[[], Any]) -> Any:
    """Call a model function without using up random numbers, or the memory of a whole module."""
    if "torch" not in sys.modules:
        return make()
    from mpidl.nn.torch.device import PROCESSORS
    from mpidl.nn.torch.sharded.construction import construction_pager

    pager = construction_pager()
    with PROCESSORS.seeded(0, exact=True):
        return pager.construct(make) if pager else make()


def _call_for_layers(make: Callable[[], Any]) -> list[Layer] | None:
    """Return the layers that a model function returns, or None if it returns something else."""
    torch = sys.modules.get("torch")
    if torch is not None and isinstance(_make_disposable(make), torch.nn.Module):
        return None
    result = make()
    layers = [result] if isinstance(result, Layer) else result
    is_sequence = isinstance(layers, list | tuple)
    return list(layers) if is_sequence and all(isinstance(item, Layer) for item in layers) else None


class OwnModel:
    """A model function as `mpidl.models.ModelFunction` describes them.

    Args:
        code: Source of the function or module.

    Attributes:
        samples: Kind of samples that the model takes.
        sizes: Presets of options.
        split: How ranks divide layers.
        Options: What can be set.
        arguments: How it takes several fields; None: as one array.
    """

    def __init__(self, code: Code, function: Callable[..., Any]) -> None:
        self.code = code
        self.function = function
        self.samples: Samples = getattr(function, "samples", "any")
        self.sizes: Mapping[str, Mapping[str, Any]] = getattr(function, "sizes", {})
        self.split: Mapping[str, Split] = getattr(function, "split", {})
        self.arguments = FieldArguments.of(function)
        self._names = set(parameters_of(function))
        taken = TAKEN | dict.fromkeys(self._positional(), "")
        self.Options = make_options(function, GIVEN, taken, code.name, ModuleOptions)

    def _positional(self) -> list[str]:
        """Arguments of a function as ours: shape and outputs come first, options by keyword."""
        found = inspect.signature(self.function).parameters.values()
        if inspect.isclass(self.function) or not any(p.kind is p.KEYWORD_ONLY for p in found):
            return []
        first = [p.name for p in found if p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)]
        return first if len(first) == 2 else []

    def __call__(
        self, input_shape: Shape | Mapping[str, Shape], outputs: int, /, **options: Any
    ) -> list[Layer]:
        """The layers.

        Args:
            input_shape: Shape of a sample, or shapes of the fields that the model takes apart.
            outputs: Number of classes, or of channels of the output.
            options: Arguments of the class or function.

        Raises:
            ConfigError: The code fails, or returns something else.
        """
        fields = input_shape if isinstance(input_shape, Mapping) else {}
        if self.arguments is not None and not fields:
            raise ConfigError(
                "takes several fields, whose shapes only a data set has",
                where=self.code.name,
                setting="model.name",
                remedy="give the TOML file of a run, as to 'mpidl plan'",
            )
        given = {key: value for key, value in options.items() if value is not msgspec.UNSET}
        own = {key: given.pop(key) for key in MODULE if key in given and key not in self._names}
        shape = dict(fields) if fields else tuple(input_shape)
        data = {"input_shape": shape, "outputs": outputs}
        first = data.values() if self._positional() else ()
        named = {} if first else {k: v for k, v in data.items() if k in self._names}

        def make() -> Any:
            return self._run(lambda: self.function(*first, **(named | given)))

        if not inspect.isclass(self.function):
            layers = _call_for_layers(make)
            if layers is not None:
                self._refuse_unused(own)
                return layers
        return self._as_layers(make, shape, fields, own)

    def has_step(self, options: Mapping[str, Any], method: str = "training_step") -> bool:
        """Return whether the model is a module with this method; a function is called for it.

        A function that needs the shape of a sample cannot make such a module.
        """
        if inspect.isclass(self.function):
            return defines(self.function, method)
        make, _ = self._without_data(options)
        if self._positional() or self._missing(options):
            return False
        return defines(_make_disposable(make), method)

    def step_layer(self, options: Mapping[str, Any]) -> Layer:
        """Return the layer of a module with `training_step`.

        Raises:
            ConfigError: The code makes something else, or an option does not apply.
        """
        torch = load_extra("torch", f"the model {self.code.name!r}")
        from mpidl.nn.torch.step.layer import StepModule

        make, settings = self._without_data(options)
        for name in self._missing(options):
            what = f"the argument {name!r} must be set: a custom step takes no sizes from the data"
            raise self._error(what, f"model.{name}", f"set model.{name}, or give it a default")
        if settings.pop("kernels", "pytorch") == "mpidl":
            what = "a module with training_step cannot run on the kernels of mpidl"
            raise self._error(what, "model.kernels", "remove model.kernels")

        def make_module() -> Any:
            module = make()
            if not (isinstance(module, torch.nn.Module) and defines(module, "training_step")):
                what = f"must be a module with training_step, but is a {type(module).__name__}"
                raise self._error(what, "task.name", "define the method, or remove task.name")
            return module

        layer = StepModule(make_module, self.code.name, **settings)
        layer.has_batch_statistics |= settings.get("synchronized", False)  # for F.batch_norm
        return layer

    def _without_data(self, options: Mapping[str, Any]) -> tuple[Callable[[], Any], dict[str, Any]]:
        """Return the call of the function with its own options, and the options of modules."""
        given = {key: value for key, value in options.items() if value is not msgspec.UNSET}
        settings = {key: given.pop(key) for key in MODULE if key in given.keys() - self._names}
        return lambda: self._run(lambda: self.function(**given)), settings

    def _missing(self, options: Mapping[str, Any]) -> list[str]:
        """Return the required arguments that only a stored dataset would give."""
        arguments = parameters_of(self.function)
        unset = [name for name in GIVEN if options.get(name, msgspec.UNSET) is msgspec.UNSET]
        return [n for n in unset if n in arguments and arguments[n].default is arguments[n].empty]

    def _error(self, what: str, setting: str, remedy: str) -> ConfigError:
        return ConfigError(what, where=self.code.name, setting=setting, remedy=remedy)

    def _refuse_unused(self, own: Mapping[str, Any]) -> None:
        for name in own:
            raise ConfigError(
                f"model.{name} is an option of PyTorch modules, but the model is one of layers",
                where=self.code.name,
                setting=f"model.{name}",
                remedy="remove it, or make it an argument of the function",
            )

    def _run(self, make: Callable[[], Any]) -> Any:
        try:
            return make()
        except MpidlError:
            raise
        except Exception as error:
            cause = explain(error, self.code.path)
            if "torch" in sys.modules:
                from mpidl.nn.torch.tracking.failures import describe_failure

                cause += "".join(describe_failure(error).partition("\nTraceback")[1:])
            raise ConfigError(
                f"cannot be made: {cause}",
                where=self.code.name,
                setting="model.name",
                remedy="check its options in [model], and its code",
            ) from error

    def _as_layers(
        self, make: Callable[[], Any], shape: Any, fields: Mapping[str, Shape], own: dict[str, Any]
    ) -> list[Layer]:
        """A module as a layer, or our layers in its place: as `model.kernels` says."""
        kernels = own.pop("kernels", "pytorch")
        if "pytorch" in (kernels, _stored_kernels.get()):
            return [self._as_layer(make, fields, own)]
        load_extra("torch", f"the model {self.code.name!r}")
        try:
            layers = self._counterpart(make, shape, fields, own)
            layers[0].remark = "the model computes with the kernels of mpidl"
            return layers
        except MpidlError as error:
            if kernels == "mpidl":
                raise
            layer = self._as_layer(make, fields, own)
            layer.remark = f"the model computes in PyTorch: {error.where}: {error.what}"
            return [layer]

    def _counterpart(
        self, make: Callable[[], Any], shape: Any, fields: Mapping[str, Shape], own: dict[str, Any]
    ) -> list[Layer]:
        """Our layers in place of a module."""
        from mpidl.nn.torch.convert.factory import OwnCounterpart

        if own.get("compile"):
            remedy = 'set model.kernels = "pytorch"'
            raise ConfigError(
                "model.compile is set", where=self.code.name, setting="model.compile", remedy=remedy
            )
        if fields:
            shape = (sum(map(math.prod, fields.values())),)
        how = {
            "synchronized": own.get("synchronized", True),
            "arguments": self._arguments_for(fields),
            "check": not _stored_kernels.get(),
        }
        return OwnCounterpart(make, shape, self.code.name, **how).make_layers()

    def _arguments_for(self, fields: Mapping[str, Shape]) -> Any:
        """How the module takes a batch of these fields; None: as one tensor."""
        from mpidl.nn.torch.arguments import Arguments

        if self.arguments is None:
            return None
        names = self.arguments.match(list(fields), self.code.name)
        return Arguments(dict(fields), names, getattr(fields, "dtypes", {}))

    def _as_layer(
        self, make: Callable[[], Any], fields: Mapping[str, Shape], own: Mapping[str, Any]
    ) -> Layer:
        torch = load_extra("torch", f"the model {self.code.name!r}")

        def make_module() -> Any:
            found = make()
            if not isinstance(found, torch.nn.Module):
                kind = type(found).__name__
                raise ConfigError(
                    f"is not a model: it returns {kind}",
                    where=self.code.name,
                    setting="model.name",
                    remedy="name a torch.nn.Module, or a function that returns one or a list of "
                    "layers",
                )
            return found

        from mpidl.nn.torch.module import TorchModule

        return TorchModule(make_module, self.code.name, self._arguments_for(fields), **own)
