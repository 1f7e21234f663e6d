"""User-defined models, such as `model.name = "net.py:Net"`.

`Net` is a PyTorch module class, or a function that returns layers or a module. Its arguments become
options of the `[model]` section. Arguments named `input_shape` and `outputs` are filled in from the
dataset unless they are set.
"""

from __future__ import annotations

import inspect
import math
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import msgspec

from mpidl.adapter.lightning.classes import defines
from mpidl.adapter.sharded.requests import SHARDING
from mpidl.base.extras import load_extra
from mpidl.base.usercode.code import Code, explain
from mpidl.base.usercode.construction import construction_options
from mpidl.base.usercode.opened import check_files_unchanged, project_files, record_files
from mpidl.base.usercode.signature import CustomOptions, make_options, parameters_of
from mpidl.base.usercode.stored_models import bind_stored
from mpidl.errors import ConfigError, MpidlError, is_memory_error
from mpidl.models import Samples, Split
from mpidl.models.arguments import FieldArguments
from mpidl.nn import Layer
from mpidl.nn.frozen import TORCH
from mpidl.nn.specs import Shape

if TYPE_CHECKING:
    from mpidl.adapter.tensors import Arguments

GIVEN = {"input_shape": "the shape of a sample", "outputs": "the number of classes or channels"}
TAKEN = dict.fromkeys(("name", "size", "weights", "code"), "a setting of every model")


MODULE = "synchronized", "compile", "kernels", "series_channels_first"
# The kernels that a checkpoint was saved with, and whether to verify a conversion
_stored_kernels: ContextVar[tuple[str, bool]] = ContextVar("stored_kernels", default=("", True))


def is_in_pytorch(parameter_names: Collection[str]) -> bool:
    """Return whether the parameter names of a checkpoint belong to an unconverted module."""
    return any(name.startswith(f"{TORCH}1.") for name in parameter_names)


@contextmanager
def as_stored(parameter_names: Collection[str], *, verify: bool = False) -> Iterator[None]:
    """Return a context in which modules are built the same way as when a checkpoint was saved.

    A module either runs in PyTorch or is converted to mpidl layers, and the checkpoint's parameter
    names show which. `kernels = "auto"` must not decide again, because releases differ in which
    modules they can convert.

    Args:
        verify: Compare converted layers with their module again, as for a new run.
    """
    kernels = "pytorch" if is_in_pytorch(parameter_names) else "mpidl" if parameter_names else ""
    token = _stored_kernels.set((kernels, verify or not kernels))
    try:
        yield
    finally:
        _stored_kernels.reset(token)


class ModuleOptions(CustomOptions, frozen=True):
    """Options that apply to every PyTorch module.

    Attributes:
        synchronized: Use synchronized batch norm, with statistics over the batches of all ranks.
        compile: Compile the module with torch.compile. This needs a C++ compiler and adds about a
            minute at start-up in exchange for faster steps.
        kernels: How the module runs: "pytorch" (the default), "mpidl" to convert it to equivalent
            mpidl layers, or "auto" to convert it if every operation is supported and its layer
            shapes are not among those that run faster in PyTorch.
        series_channels_first: The module and a custom loss take and return series as (n, channels,
            time), as Conv1d does. Samples with two unnamed axes are then (channels, time).
    """

    synchronized: bool | msgspec.UnsetType = msgspec.UNSET
    compile: bool | msgspec.UnsetType = msgspec.UNSET
    kernels: Literal["auto", "mpidl", "pytorch"] | msgspec.UnsetType = msgspec.UNSET
    series_channels_first: bool | msgspec.UnsetType = msgspec.UNSET


def _make_disposable(make: partial[Any]) -> Any:
    """Call a model function, preserving RNG state. With ZeRO stage 3, shard the new module.

    A large module is kept for the next call with the same arguments.
    """
    if "torch" not in sys.modules:
        return make()
    from mpidl.adapter.device import PROCESSORS
    from mpidl.adapter.sharded.construction import construction_pager
    from mpidl.adapter.tracking.factory import is_large_and_new

    pager, options = construction_pager(), construction_options()
    with PROCESSORS.seeded(options.seed, exact=True):
        module = pager.construct(make) if pager else make()
    is_kept = not options.conservative and is_large_and_new(module)
    if is_kept and all(tensor.is_cpu for tensor in module.parameters()):
        options.spare = _describe_call(make.args, make.keywords), module
    return module


def _describe_call(args: Any, kwargs: Any) -> tuple[str, Any]:
    return repr((args, kwargs)), SHARDING.get()


def _call_for_layers(make: partial[Any]) -> list[Layer] | None:
    """Return the layers that a model function returns, or None if it returns something else."""
    if "torch" in sys.modules and _is_module(_make_disposable(make)):
        return None
    result = make()
    layers = [result] if isinstance(result, Layer) else result
    is_sequence = isinstance(layers, list | tuple)
    return list(layers) if is_sequence and all(isinstance(item, Layer) for item in layers) else None


def _is_module(value: object) -> bool:
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(value, torch.nn.Module)


def _infer_arguments(module: object) -> FieldArguments | None:
    """Return the arguments of a PyTorch module that cannot be called with one tensor."""
    torch = sys.modules.get("torch")
    if torch is None or not isinstance(module, torch.nn.Module):
        return None
    from mpidl.base.patches import private

    is_wrapped = "forward" in vars(module) or type(module).__call__ is not torch.nn.Module.__call__
    if is_wrapped or private.forward_pre_hooks(module):  # these may supply the other arguments
        return None
    arguments = FieldArguments.of(type(module))
    return arguments if arguments and arguments.names else None


class OwnModel:
    """Adapts a user's module class or function to the `ModelFunction` interface.

    Args:
        code: Source of the function or module.

    Attributes:
        samples: Kind of samples that the model takes.
        sizes: Presets of options.
        split: Tensor-parallel sharding rules.
        Options: The settings derived from the signature.
        arguments: The arguments of a model with several inputs, or None if it takes one array.
        all_arguments: Like `arguments`, but also if all inputs after the first are optional.
    """

    def __init__(self, code: Code, function: Callable[..., Any]) -> None:
        self.code = code
        self.function = function
        self.samples: Samples = getattr(function, "samples", "any")
        self.sizes: Mapping[str, Mapping[str, Any]] = getattr(function, "sizes", {})
        self.split: Mapping[str, Split] = getattr(function, "split", {})
        self.arguments = FieldArguments.of(function)
        self.all_arguments = self.arguments or FieldArguments.of(function, counts_optional=True)
        self._inferred: dict[str, FieldArguments | None] = {}  # by the options of a function
        # A further call of the function could draw from its global generator. So a call that has
        # returned a module to `find_arguments` also serves the next construction.
        self._unclaimed: dict[str, bool] = {}
        self._opened_on_import = self._opened = code.opened_files()
        self._names = set(parameters_of(function))
        taken = TAKEN | dict.fromkeys(self._positional(), "")
        self.Options = make_options(function, GIVEN, taken, code.name, ModuleOptions)

    def opened_files(self, output: Path) -> dict[str, str]:
        """Return the hashes of the project's files that the latest construction has read.

        Args:
            output: The run directory, whose files are omitted.
        """
        return project_files(self._opened, self.code.location().parent, output)

    def compare_files(self, stored: Mapping[str, str]) -> None:
        """Reject a construction that has read other files than `opened_files` recorded."""
        check_files_unchanged(stored, self._opened, self.code.location().parent)

    def _positional(self) -> list[str]:
        """Return the first two argument names if the signature is (shape, outputs, *, ...)."""
        parameters = inspect.signature(self.function).parameters.values()
        if inspect.isclass(self.function) or not any(p.kind is p.KEYWORD_ONLY for p in parameters):
            return []
        first = [
            p.name for p in parameters if p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)
        ]
        return first if len(first) == 2 else []

    def __call__(
        self, input_shape: Shape | Mapping[str, Shape], outputs: int, /, **options: Any
    ) -> list[Layer]:
        """Build the layers of the model.

        Args:
            input_shape: Shape of a sample, or the shape of each field for a model with several
                inputs.
            outputs: Number of classes, or of channels of the output.
            options: Arguments of the class or function.

        Raises:
            ConfigError: The user's code fails or does not return a model.
        """
        fields = input_shape if isinstance(input_shape, Mapping) else {}
        if self.arguments is not None and not fields:
            what = "the model takes several fields, so a dataset is needed to get their shapes"
            raise self._error(what, "model.name", "pass a run's TOML file, as for 'mpidl plan'")
        given, settings = self._split_options(options)
        shape = dict(fields) if fields else tuple(input_shape)
        data = {"input_shape": shape, "outputs": outputs}
        first = data.values() if self._positional() else ()
        named = {} if first else {k: v for k, v in data.items() if k in self._names}
        make = partial(bind_stored(self._run), *first, **(named | given))
        if not inspect.isclass(self.function):
            layers = None if self._unclaimed.pop(repr(options), False) else _call_for_layers(make)
            if layers is not None:
                for name in settings:
                    what = f"model.{name} applies only to PyTorch modules, not to mpidl layers"
                    remedy = "remove it, or make it an argument of the function"
                    raise self._error(what, f"model.{name}", remedy)
                return layers
        return self._as_layers(make, shape, self._arguments_for(fields, options), settings)

    def find_arguments(self, options: Mapping[str, Any]) -> FieldArguments | None:
        """Return `arguments`, also for a function that must be called to show its module."""
        is_function = not inspect.isclass(self.function)
        if self.arguments or not is_function or self._positional() or self._missing(options):
            return self.arguments
        if repr(options) not in self._inferred:
            self._unclaimed[repr(options)] = _is_module(self._make_without_data(options))
        return self._inferred[repr(options)]

    def _make_without_data(self, options: Mapping[str, Any]) -> object:
        """Return a disposable result of a function that needs no sizes of the data."""
        result = _make_disposable(partial(self._run, **self._split_options(options)[0]))
        self._inferred[repr(options)] = _infer_arguments(result)
        return result

    def runs_in_pytorch(self, options: Mapping[str, Any]) -> bool | None:
        """Return whether the model is an unconverted module; None if only building it can tell."""
        kernels = self._split_options(options)[1].get("kernels", "pytorch")
        if kernels == "mpidl":
            return False
        if stored := _stored_kernels.get()[0]:
            return stored == "pytorch"
        return True if inspect.isclass(self.function) and kernels == "pytorch" else None

    def has_step(self, options: Mapping[str, Any], method: str = "training_step") -> bool:
        """Return whether the model is a module that defines `method`.

        If the model is given as a function, the function is called to find out. If that call would
        require the input shape, False is returned.
        """
        if inspect.isclass(self.function):
            return defines(self.function, method)
        if self._positional() or self._missing(options):
            return False
        return defines(self._make_without_data(options), method)

    def plain_module(self, options: Mapping[str, Any]) -> Any:
        """Construct the PyTorch module itself, for inference without a run.

        Raises:
            ConfigError: An argument is missing, or the code does not return a module.
        """
        torch = load_extra("torch", f"the model {self.code.name!r}")
        for name in self._missing(options):
            what = f"the constructor argument {name!r} must be set"
            raise self._error(what, f"model.{name}", f"add --model-arg {name}=VALUE")
        module = self._run(**self._split_options(options)[0])
        if not isinstance(module, torch.nn.Module):
            what = f"the model must be a PyTorch module, but is a {type(module).__name__}"
            raise self._error(what, "model.name", "name a module, or a run of this model")
        return module

    def step_layer(self, options: Mapping[str, Any]) -> Layer:
        """Build the layer that wraps a PyTorch module with a `training_step` method.

        Raises:
            ConfigError: The code does not return such a module, or an option does not apply.
        """
        torch = load_extra("torch", f"the model {self.code.name!r}")
        from mpidl.adapter.step.layer import StepModule

        given, settings = self._split_options(options)
        for name in self._missing(options):
            what = (
                f"the constructor argument {name!r} must be set, because mpidl does not infer "
                "sizes from the data for a module with training_step"
            )
            raise self._error(what, f"model.{name}", f"set model.{name}, or give it a default")
        if settings.pop("series_channels_first", False):
            what = "a module with training_step gets its fields as they are stored"
            raise self._error(what, "model.series_channels_first", "remove this setting")
        if settings.pop("kernels", "pytorch") == "mpidl":
            what = "a module with training_step cannot run on the kernels of mpidl"
            raise self._error(what, "model.kernels", "remove model.kernels")

        def make_module() -> Any:
            module = self._run(**given)
            if not (isinstance(module, torch.nn.Module) and defines(module, "training_step")):
                kind = type(module).__name__
                what = f"the model must be a module with training_step, but is a {kind}"
                raise self._error(what, "task.name", "define the method, or remove task.name")
            return module

        layer = StepModule(bind_stored(make_module), self.code.name, **settings)
        layer.has_batch_statistics |= settings.get("synchronized", False)  # for F.batch_norm
        return layer

    def has_argument(self, name: str) -> bool:
        """Return whether the user's code takes an argument, which hides a setting of that name."""
        return name in self._names

    def _split_options(self, options: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
        """Split the given options into (arguments of the user's code, `ModuleOptions` settings)."""
        given = {key: value for key, value in options.items() if value is not msgspec.UNSET}
        return given, {key: given.pop(key) for key in MODULE if key in given.keys() - self._names}

    def _missing(self, options: Mapping[str, Any]) -> list[str]:
        """Return which of `input_shape` and `outputs` are required but not in `options`."""
        arguments = parameters_of(self.function)
        unset = [name for name in GIVEN if options.get(name, msgspec.UNSET) is msgspec.UNSET]
        return [n for n in unset if n in arguments and arguments[n].default is arguments[n].empty]

    def _error(self, what: str, setting: str, remedy: str) -> ConfigError:
        return ConfigError(what, where=self.code.name, setting=setting, remedy=remedy)

    def _run(self, /, *args: Any, **kwargs: Any) -> Any:
        """Call the user's function or class, and report its errors as `ConfigError`."""
        options = construction_options()
        if options.spare is not None and options.spare[0] == _describe_call(args, kwargs):
            return options.spare[1]
        options.spare, self._opened = None, dict(self._opened_on_import)
        try:
            with record_files(self._opened):
                return self.function(*args, **kwargs)
        except Exception as error:
            if isinstance(error, MpidlError) or is_memory_error(error):
                raise
            cause = explain(error, self.code.path)
            if "torch" in sys.modules:
                from mpidl.adapter.tracking.failures import describe_failure

                cause += "".join(describe_failure(error).partition("\nTraceback")[1:])
            remedy = "check its options in [model], and its code"
            what = f"the model cannot be constructed: {cause}"
            raise self._error(what, "model.name", remedy) from error

    def _as_layers(
        self,
        make: Callable[[], Any],
        shape: Any,
        arguments: Arguments | None,
        settings: dict[str, Any],
    ) -> list[Layer]:
        """Wrap the module in a layer or convert it to mpidl layers, per `model.kernels`."""
        kernels = settings.pop("kernels", "pytorch")
        stored = _stored_kernels.get()[0]
        if "pytorch" in (kernels, stored):
            return [self._as_layer(make, arguments, settings)]
        load_extra("torch", f"the model {self.code.name!r}")
        construction_options().spare = None  # the conversion compares several instances
        try:
            only_if_faster = kernels == "auto" and not stored
            layers = self._convert(make, shape, arguments, settings, only_if_faster=only_if_faster)
            layers[0].remark = "the model computes with the kernels of mpidl"
            return layers
        except MpidlError as error:
            if kernels == "mpidl":
                raise
            layer = self._as_layer(make, arguments, settings)
            layer.remark = f"the model computes in PyTorch: {error.where}: {error.what}"
            return [layer]

    def _convert(
        self,
        make: Callable[[], Any],
        shape: Any,
        arguments: Arguments | None,
        settings: dict[str, Any],
        *,
        only_if_faster: bool,
    ) -> list[Layer]:
        """Convert the module to equivalent mpidl layers."""
        from mpidl.adapter.convert.factory import OwnCounterpart
        from mpidl.adapter.convert.speed import check_speed

        if settings.get("series_channels_first"):
            what = "model.series_channels_first cannot be used with mpidl's kernels"
            raise self._error(what, "model.kernels", 'set model.kernels = "pytorch"')
        if settings.get("compile"):
            what = "model.compile cannot be used with mpidl's kernels"
            raise self._error(what, "model.compile", 'set model.kernels = "pytorch"')
        if arguments:
            shape = (sum(map(math.prod, arguments.fields.values())),)
        keywords = {
            "synchronized": settings.get("synchronized", True),
            "arguments": arguments,
            "check": _stored_kernels.get()[1],
        }
        counterpart = OwnCounterpart(make, shape, self.code.name, **keywords)
        if only_if_faster:
            check_speed(counterpart.make_layers(), shape, self.code.name)
        return counterpart.make_layers()

    def _arguments_for(
        self, fields: Mapping[str, Shape], options: Mapping[str, Any]
    ) -> Arguments | None:
        """Return the mapping of fields to module arguments, or None for one tensor."""
        declared = (self.all_arguments or self.find_arguments(options)) if fields else None
        if declared is None:
            return None
        load_extra("torch", f"the model {self.code.name!r}")
        from mpidl.adapter.tensors import Arguments

        names = declared.match(list(fields), self.code.name)
        return Arguments(dict(fields), names, getattr(fields, "dtypes", {}))

    def _as_layer(
        self, make: Callable[[], Any], arguments: Arguments | None, settings: Mapping[str, Any]
    ) -> Layer:
        torch = load_extra("torch", f"the model {self.code.name!r}")

        def make_module() -> Any:
            module = make()
            if not isinstance(module, torch.nn.Module):
                what = f"expected a model, but the code returns {type(module).__name__}"
                remedy = "name a torch.nn.Module, or a function that returns one or layers"
                raise self._error(what, "model.name", remedy)
            return module

        from mpidl.adapter.module import TorchModule
        from mpidl.adapter.tensors import Arguments

        options = dict(settings)
        if options.pop("series_channels_first", False):
            arguments = replace(arguments or Arguments(), transposes_series=True)
        return TorchModule(make_module, self.code.name, arguments, **options)
