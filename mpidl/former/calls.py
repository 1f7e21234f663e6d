"""Functions that are called with the arguments of an earlier release."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from functools import wraps
from typing import Any, TypeVar

from mpidl.former.rows import Call, find, package_of
from mpidl.former.tables import calls_of
from mpidl.former.warning import warn

F = TypeVar("F", bound=Callable[..., Any])


def with_former_arguments(function: F) -> F:
    """Let a function also take its former arguments, as the tables say."""
    return accept(function, calls_of(package_of(function.__module__))[function.__name__])


def accept(function: F, row: Call) -> F:
    """Call `function` in the former way where the arguments do not fit the present one."""
    name = f"{package_of(function.__module__)}.{function.__qualname__}".removesuffix(".__init__")

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        if row.when is None or not row.when(*args, **kwargs):
            try:
                return function(*args, **kwargs)
            except TypeError as error:
                # one of the function itself has its frame; without, the arguments did not fit
                inside = error.__traceback__ is None or error.__traceback__.tb_next is not None
                if inside or not fits(row, function, args, kwargs):
                    raise
        return _call_formerly(row, function, name, args, kwargs)

    call.former = row  # type: ignore[attr-defined]
    return call  # type: ignore[return-value]


def fits(
    row: Call, function: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]
) -> bool:
    """Whether the arguments are those of the former signature."""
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
