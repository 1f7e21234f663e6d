"""Installs deprecated attributes and call signatures on modules, classes and functions."""

from __future__ import annotations

import inspect
import os
import sys
import warnings
from collections.abc import Callable, Mapping
from functools import wraps
from importlib import import_module
from importlib.util import find_spec
from operator import attrgetter
from types import FrameType, FunctionType, MethodType, ModuleType
from typing import Any, TypeVar

from mpidl.compat.rows import THIRD, Call, Name, Value, Variable, find, package_of
from mpidl.compat.tables import calls_of, names_of
from mpidl.environment import RANK_VARIABLES

OWN = ("mpidl", "importlib", "_frozen_importlib")  # frames to skip in warnings


def warn(text: str) -> None:
    """Issue a DeprecationWarning at the user's call site.

    Only rank 0 warns, unless warnings are configured as errors.
    """
    if _is_other_rank() and not _is_error(text):
        return
    frame = _caller()
    if frame is None:
        warnings.warn(text, DeprecationWarning, stacklevel=2)
        return
    names = frame.f_globals
    warnings.warn_explicit(
        text,
        DeprecationWarning,
        frame.f_code.co_filename,
        frame.f_lineno,
        names.get("__name__", "__main__"),
        names.setdefault("__warningregistry__", {}),
    )


def _is_other_rank() -> bool:
    ranks = [os.environ[name] for name in RANK_VARIABLES if name in os.environ]
    return bool(ranks) and ranks[0] != "0"


def _is_error(text: str) -> bool:
    """Return whether the warning filters turn this DeprecationWarning into an error."""
    for action, words, kind, *_ in warnings.filters:
        if issubclass(DeprecationWarning, kind) and (words is None or words.match(text)):
            return action == "error"
    return False


def _caller() -> FrameType | None:
    """Return the innermost frame outside mpidl."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_globals.get("__name__", "").partition(".")[0] in OWN:
        frame = frame.f_back
    return frame


F = TypeVar("F", bound=Callable[..., Any])


def with_former_arguments(function: F) -> F:
    """Make a function also accept its deprecated signature from `CALLS`."""
    return accept(function, calls_of(package_of(function.__module__))[function.__name__])


def accept(function: F, row: Call) -> F:
    """Wrap `function` to fall back to the deprecated signature if the arguments do not bind."""
    name = f"{package_of(function.__module__)}.{function.__qualname__}".removesuffix(".__init__")

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        if row.when is None or not row.when(*args, **kwargs):
            try:
                return function(*args, **kwargs)
            except TypeError as error:
                # A TypeError from argument binding has no frame of the callee in its traceback.
                inside = error.__traceback__ is None or error.__traceback__.tb_next is not None
                if inside or not fits(row, function, args, kwargs):
                    raise
        return _call_formerly(row, function, name, args, kwargs)

    call.former = row  # type: ignore[attr-defined]
    return call  # type: ignore[return-value]


def fits(
    row: Call, function: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]
) -> bool:
    """Return whether the arguments match the deprecated signature."""
    if not row.by:
        return not row.names.keys().isdisjoint(kwargs)
    try:
        inspect.signature(find(row.by)).bind(function, *args, **kwargs)
    except TypeError:
        return False
    return True


def _call_formerly(
    row: Call,
    function: Callable[..., Any],
    name: str,
    args: tuple[Any, ...],
    kwargs: Mapping[str, Any],
) -> Any:
    if row.by:
        warn(f"these arguments of {name} are outdated since mpidl {row.since}: use {row.new}")
        return find(row.by)(function, *args, **kwargs)
    for old in row.names.keys() & kwargs.keys():
        new = row.names[old]
        warn(f"argument {old!r} of {name} is outdated since mpidl {row.since}: use {new!r}")
    return function(*args, **{row.names.get(key, key): value for key, value in kwargs.items()})


T = TypeVar("T", bound=type[Any])


def provide_former_names(module: str, replacements: Mapping[str, str] | None = None) -> None:
    """Make a module resolve its deprecated names (PEP 562).

    Args:
        replacements: What to use instead of each name that only another framework has.
    """
    namespace = vars(sys.modules[module])
    get_lazy_export = namespace.get("__getattr__")

    def get(name: str) -> Any:
        if get_lazy_export and name in (*namespace["__all__"], *namespace.get("_OPTIONAL", ())):
            return get_lazy_export(name)
        if replacements and name in replacements:
            raise AttributeError(f"{module} has no {name}: use {replacements[name]}")
        row = None if name.startswith("__") else names_of(module).get(name)
        if row is None:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        # `from module import name` asks twice
        if sys._getframe(1).f_code.co_name != "_handle_fromlist":
            warn(f"{module}.{name} is outdated since mpidl {row.since}: use {row.new}")
        return find(row.by or f"{module}:{row.new}")

    sys.modules[module].__getattr__ = get  # type: ignore[method-assign]


def provide_submodule_names(package: str, *submodules: str) -> None:
    """Let a package that was one module in 0.2.0 still export the names of its `submodules`."""

    def get(name: str) -> Any:
        # `from package import submodule` looks for an attribute first; that must import nothing
        if not name.startswith("_") and find_spec(f"{package}.{name}") is None:
            for submodule in submodules:
                module = import_module(f"{package}.{submodule}")
                if name in vars(module):
                    if sys._getframe(1).f_code.co_name != "_handle_fromlist":
                        use = f"{module.__name__}.{name}"
                        warn(f"{package}.{name} is outdated since mpidl {THIRD}: use {use}")
                    return vars(module)[name]
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    sys.modules[package].__getattr__ = get  # type: ignore[method-assign]


class _FormerPackage(ModuleType):
    def __setattr__(self, name: str, value: Any) -> None:
        """Keep a function when Python binds a deprecated submodule of the same name."""
        function = vars(self).get(name)
        if isinstance(value, ModuleType) and isinstance(function, FunctionType):
            # `module.ring.ring` and `module.ring` then both work.
            names = vars(sys.modules[function.__module__])
            vars(function).update({key: names[key] for key in names if not key.startswith("_")})
        else:
            super().__setattr__(name, value)


def provide_former_submodules(module: str) -> None:
    """Let Python search for the deprecated submodules of a module that was a package."""
    sys.modules[module].__path__ = []
    sys.modules[module].__class__ = _FormerPackage


def with_former_names(kind: T) -> T:
    """Add the deprecated attributes and signatures to a class and its subclasses.

    If a user's subclass sets a variable under its deprecated name, the current name gets the value.
    """
    _equip(kind)
    above: Any = kind
    prepare = vars(kind).get("__init_subclass__")

    def prepare_and_equip(subclass: type[Any], /, **options: Any) -> None:
        if prepare is None:
            super(above, subclass).__init_subclass__(**options)
        else:
            prepare.__func__(subclass, **options)
        if package_of(subclass.__module__).startswith("mpidl."):
            _equip(subclass)
        else:
            _adopt(subclass)

    kind.__init_subclass__ = classmethod(prepare_and_equip)  # type: ignore[assignment]
    return kind


def _equip(kind: type[Any]) -> None:
    """Install the deprecated attributes and signatures on one class."""
    for old, row in names_of(f"{package_of(kind.__module__)}:{kind.__name__}").items():
        is_set = isinstance(row, Variable) or row.new.startswith("options.")
        setattr(kind, old, (FormerVariable if is_set else FormerAttribute)(kind, old, row))
    rows: dict[str, Call] = {}
    for base in kind.__mro__:  # what is said of the class itself comes first
        calls = calls_of(f"{package_of(base.__module__)}:{base.__name__}")
        names = calls if base is kind else calls.keys() & vars(kind).keys()
        rows = {name: calls[name] for name in names} | rows
    for name, call in rows.items():
        method = next((vars(base)[name] for base in kind.__mro__ if name in vars(base)), None)
        function = getattr(method, "__func__", method)
        if isinstance(function, FunctionType):
            wrapper, binds = accept(function, call), isinstance(method, classmethod)
            setattr(kind, name, classmethod(wrapper) if binds else wrapper)


def _adopt(kind: type[Any]) -> None:
    """Copy class variables that a user's class defines under deprecated names to current names."""
    for old, value in list(vars(kind).items()):
        former = next((vars(above)[old] for above in kind.__mro__[1:] if old in vars(above)), None)
        if isinstance(former, FormerVariable) and isinstance(former.row, Variable):
            warn(former.text)
            setattr(kind, former.row.new, value)


class FormerAttribute:
    """A read-only descriptor that warns and forwards a deprecated attribute to its replacement."""

    def __init__(self, kind: type[Any], old: str, row: Name) -> None:
        self.row = row
        name = f"{package_of(kind.__module__)}.{kind.__name__}.{old}"
        self.text = f"{name} is outdated since mpidl {row.since}: use {row.new}"

    def __get__(self, instance: Any, kind: type[Any]) -> Any:
        warn(self.text)
        owner = kind if instance is None else instance
        if not self.row.by:
            return attrgetter(self.row.new)(_skip_forwarders(owner, self.row.new))
        by = find(self.row.by)
        if isinstance(self.row, Value):
            return by(owner)
        return by if instance is None else MethodType(by, instance)


def _skip_forwarders(owner: Any, name: str) -> Any:
    """Return `owner`, or a `super()` proxy of it that has mpidl's own method `name`.

    A forwarder calls an override that has the deprecated name (`mpidl.sync.former_subclasses`).
    If that override calls `super()`, resolving to the forwarder again would recurse forever.
    """
    for base in reversed(type(owner).__mro__):
        if hasattr(vars(base).get(name), "calls_former_name"):
            return super(base, owner)
    return owner


class FormerVariable(FormerAttribute):
    """A `FormerAttribute` that also forwards assignments."""

    def __set__(self, instance: Any, value: Any) -> None:
        warn(self.text)
        *path, name = self.row.new.split(".")
        if path == ["options"]:  # they are frozen
            fields = {
                key: getattr(instance.options, key) for key in instance.options.__struct_fields__
            }
            instance.options = type(instance.options)(**fields | {name: value})
            return
        setattr(attrgetter(".".join(path))(instance) if path else instance, name, value)
