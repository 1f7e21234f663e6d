"""The `repr` of layers and models."""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Mapping
from textwrap import indent

MAX_LINE = 88
MAX_ITEMS = 12  # of a list of numbers
PLAIN = (int, float, list, tuple)


def format_call(kind: type, arguments: Mapping[str, object]) -> str:
    """Return the call of a constructor, without the arguments that have their default value."""
    parameters = inspect.signature(kind).parameters
    items = []
    for name, value in arguments.items():
        if parameters[name].kind is inspect.Parameter.VAR_POSITIONAL and isinstance(value, tuple):
            items += [_format_value(item) for item in value]
        elif not _is_default(value, parameters[name].default):
            items.append(f"{name}={_format_value(value)}")
    return _enclose(f"{kind.__name__}(", items, ")")


def _is_default(value: object, default: object) -> bool:
    if isinstance(value, tuple) and value and not isinstance(default, tuple):  # one per axis
        return all(_is_default(item, default) for item in value)
    return _format_value(value) == _format_value(default)  # `==` is ambiguous for arrays


def _format_value(value: object) -> str:
    if hasattr(value, "dtype") and (shape := getattr(value, "shape", ())):
        return f"<{value.dtype} array of shape {shape}>"
    if isinstance(value, dict):
        return _enclose("{", (f"{key!r}: {_format_value(v)}" for key, v in value.items()), "}")
    if isinstance(value, list | tuple) and len(value) > MAX_ITEMS and type(value[0]) in PLAIN:
        return f"<{len(value):,} items>"
    if isinstance(value, list):
        return _enclose("[", map(_format_value, value), "]")
    return repr(value)


def _enclose(opening: str, items: Iterable[str], closing: str) -> str:
    texts = list(items)
    line = f"{opening}{', '.join(texts)}{closing}"
    if len(line) <= MAX_LINE and "\n" not in line:
        return line
    return format_block(opening, (f"{text}," for text in texts), closing)


def format_block(opening: str, lines: Iterable[str], closing: str) -> str:
    """Return indented lines between an opening and a closing line."""
    return "\n".join([opening, *(indent(line, "  ") for line in lines), closing])
