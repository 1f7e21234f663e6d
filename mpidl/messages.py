"""Messages that refer to options and settings, so that each front end can use its own names.

A `MessageText` is a string with the text for the command line. It also keeps the parts that it was
built from, which `mpidl.api.progress` renders with the argument names of the Python API.

Example:
    >>> MessageText("fill the gaps, or add ", Option("--missing", "mean"))
    'fill the gaps, or add --missing mean'
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Self

import msgspec


class Option(msgspec.Struct, frozen=True, tag=True):
    """A reference to a command-line option, such as `--missing mean`."""

    name: str
    value: str = ""

    def __str__(self) -> str:
        """Return the option as it is typed."""
        return f"{self.name} {self.value}" if self.value else self.name


class SettingName(msgspec.Struct, frozen=True, tag=True):
    """A reference to a setting, such as `train.epochs`."""

    name: str

    def __str__(self) -> str:
        """Return the dotted name."""
        return self.name


class Phrase(msgspec.Struct, frozen=True, tag=True):
    """Text that applies only to the command line, such as "shard the data again".

    Attributes:
        name: Key under which other front ends look up their replacement.
        text: Wording on the command line.
    """

    name: str
    text: str

    def __str__(self) -> str:
        """Return the wording on the command line."""
        return self.text


Reference = Option | SettingName | Phrase
Parts = tuple[str | Reference, ...]


class MessageText(str):
    """A string that keeps its references to options and settings.

    Combine messages with `+` or by nesting them: f-strings and string methods return plain strings.
    msgspec cannot encode a subclass of `str`, so send `parts_of(text)` to other ranks.
    """

    parts: Parts

    def __new__(cls, *parts: str | Reference) -> Self:
        """Concatenate strings, references and other messages."""
        message = super().__new__(cls, "".join(map(str, parts)))
        message.parts = tuple(inner for part in parts for inner in parts_of(part))
        return message

    def __add__(self, other: str) -> MessageText:
        """Append a text, keeping the references."""
        return MessageText(self, other)

    def __radd__(self, other: str) -> MessageText:
        """Prepend a text, keeping the references."""
        return MessageText(other, self)


def parts_of(text: str | Reference) -> Parts:
    """Return the plain strings and the references that a text consists of."""
    return text.parts if isinstance(text, MessageText) else (text,)


def text_from_parts(parts: Parts) -> str:
    """Invert `parts_of`. The result is a plain string if there are no references."""
    message = MessageText(*parts)
    return str(message) if all(isinstance(part, str) for part in parts) else message


def render_references(text: str, name: Callable[[Reference], str]) -> str:
    """Return a text in which each reference is replaced by `name(reference)`."""
    return "".join(part if isinstance(part, str) else name(part) for part in parts_of(text))
