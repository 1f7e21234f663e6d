"""Recognizes settings that name a dataset defined in Python, or just a number of samples."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from types import MappingProxyType
from typing import Any

from mpidl.base.usercode.code import SUFFIX
from mpidl.data.storage.locations import is_remote
from mpidl.errors import ConfigError

MAX_DIGITS = 15

_objects: ContextVar[Mapping[str, Any]] = ContextVar("objects", default=MappingProxyType({}))


def names_dataset(text: object) -> bool:
    """Return whether a string is "FILE.py:NAME" or "MODULE:NAME", and not a path or URL."""
    if not isinstance(text, str) or is_remote(text):
        return False
    source, _, attribute = text.rpartition(":")
    if text.endswith(SUFFIX) or source.endswith(SUFFIX):
        return not Path(text).is_dir()
    is_module = all(part.isidentifier() for part in (*source.split("."), attribute))
    return is_module and not os.path.lexists(text)


def is_length(text: str) -> bool:
    """Return whether a dataset setting is a sample count rather than the name of a folder.

    A job that trains without data specifies only its number of samples.
    """
    is_number = text.isascii() and text.isdigit() and len(text) <= MAX_DIGITS
    return is_number and not Path(text).is_dir()


def name_object(value: Any) -> str:
    """Return the placeholder string that represents an in-memory Python object in the settings."""
    return f"<{getattr(value, '__name__', type(value).__name__).strip('<>')}>"


def is_object_name(text: str) -> bool:
    """Return whether a setting's value is a placeholder, "<name>", for a Python object."""
    return text.startswith("<") and text.endswith(">")


def is_custom_dataset(text: str) -> bool:
    """Return whether a setting names Python code, an object or a sample count, not a folder."""
    return names_dataset(text) or is_length(text) or is_object_name(text)


@contextmanager
def offer_objects(objects: Mapping[str, Any]) -> Iterator[None]:
    """Register Python objects by setting name for the duration of a `with` block."""
    token = _objects.set(objects)
    try:
        yield
    finally:
        _objects.reset(token)


def find_object(setting: str) -> Any:
    """Return the object that `offer_objects` has registered for a setting, or None."""
    return _objects.get().get(setting)


def require_object(setting: str, name: str) -> Any:
    """Return the object that `offer_objects` has registered for a setting.

    Raises:
        ConfigError: The object belonged to another process.
    """
    if (value := find_object(setting)) is None:
        raise ConfigError(
            f"{setting} cannot be loaded: {name} was a Python object that existed only in the "
            "program that started this run",
            setting=setting,
            remedy="call mpidl.fit with that object, the same output and resume=True; or name its "
            f'code: {setting} = "data.py:NAME"',
        )
    return value
