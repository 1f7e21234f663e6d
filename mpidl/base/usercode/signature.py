"""Derives settings (names, types and defaults) from the signature of a user's class or function."""

from __future__ import annotations

import inspect
import typing
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from mpidl.errors import ConfigError
from mpidl.options import Section, fields_of

PLAIN = (bool, int, float, str)


class CustomOptions(Section, frozen=True):
    """Arguments for user code. Unset options take the defaults of that code."""

    @property
    def given(self) -> dict[str, Any]:
        """The options that are set, by name."""
        values = ((field.name, getattr(self, field.name)) for field in fields_of(type(self)))
        return {name: value for name, value in values if value is not msgspec.UNSET}

    def to_tree(self) -> dict[str, Any]:
        """Return the options that are set, as plain values."""
        return {name: msgspec.to_builtins(value) for name, value in self.given.items()}


def parameters_of(function: Callable[..., Any]) -> dict[str, inspect.Parameter]:
    """Return the parameters of a function or class that can be passed by keyword."""
    kinds = inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY
    parameters = inspect.signature(function).parameters
    return {name: parameter for name, parameter in parameters.items() if parameter.kind in kinds}


def make_options(
    function: Callable[..., Any],
    known: Mapping[str, Any],
    taken: Mapping[str, Any],
    where: str,
    more: type[CustomOptions] = CustomOptions,
) -> type[CustomOptions]:
    """Create a settings section with one option for each argument of a function or class.

    Args:
        known: Arguments that mpidl supplies, so that they are optional in the settings.
        taken: Names that other settings of the same section already use.
        more: Base class with further options. The function receives those that it has a parameter
            for.

    Raises:
        ConfigError: A required argument has the name of another setting.
    """
    hints = _hints(function)
    fields: list[Any] = []
    for name, parameter in parameters_of(function).items():
        optional = parameter.default is not parameter.empty or name in known
        if name in taken or not name.isidentifier() or name.startswith("_"):
            if not optional and name in taken and taken[name]:
                what = f"the argument {name!r} has the name of another setting in its TOML section"
                raise ConfigError(what, where=where, remedy="rename it, or give it a default")
            continue
        kind = _settable(hints.get(name), parameter.default)
        fields.append((name, kind, msgspec.UNSET) if optional else (name, kind))
    section = msgspec.defstruct("own_options", fields, bases=(more,), frozen=True, kw_only=True)
    section.__doc__ = inspect.getdoc(function)
    return typing.cast("type[CustomOptions]", section)


def _hints(function: Callable[..., Any]) -> dict[str, Any]:
    """Return the type hints of the arguments, or none if they cannot be resolved."""
    inner = function.__init__ if inspect.isclass(function) else function  # type: ignore[misc]
    try:
        return typing.get_type_hints(inner, include_extras=True)
    except Exception:  # names that exist for type checkers only
        return {}


def _settable(hint: Any, default: Any) -> Any:
    """Return the type of the setting for an argument; `Any` if TOML cannot express the type."""
    if hint is None:
        return type(default) if type(default) in PLAIN else Any
    try:
        msgspec.json.schema(hint)
    except (TypeError, RuntimeError):
        return Any
    return hint
