"""Messages that refer to options and settings, for both the command line and the Python API.

A `MessageText` is a string whose value is the command-line wording. It also keeps the parts that it
was built from, so that `mpidl.api.rendering` can render the message with the argument names of
the Python API instead.

Example:
    >>> MessageText("fill the gaps, or add ", Option("--missing", "mean"))
    'fill the gaps, or add --missing mean'
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Self

import msgspec

from mpidl.base.installed import locate_pages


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


SAME_COMMAND = Phrase("command", "the same command with")  # the command line prints its arguments
Reference = Option | SettingName | Phrase
Parts = tuple[str | Reference, ...]


class MessageText(str):
    """A string that keeps its references to options and settings.

    Combine messages with `+` or by nesting them: f-strings and string methods return plain strings.
    msgspec cannot encode a subclass of `str`, so send `parts_of(text)` to other ranks.
    """

    parts: Parts

    def __new__(cls, *parts: str | Reference) -> Self:
        """Concatenate strings, references to options or settings, and other messages."""
        parts = tuple(locate_pages(part) if type(part) is str else part for part in parts)
        message = super().__new__(cls, "".join(map(str, parts)))
        message.parts = tuple(inner for part in parts for inner in parts_of(part))
        return message

    def __add__(self, other: str) -> MessageText:
        """Append a string, keeping the references to options and settings."""
        return MessageText(self, other)

    def __radd__(self, other: str) -> MessageText:
        """Prepend a string, keeping the references to options and settings."""
        return MessageText(other, self)


def parts_of(text: str | Reference) -> Parts:
    """Split a message into its plain strings and its references to options and settings."""
    return text.parts if isinstance(text, MessageText) else (text,)


def text_from_parts(parts: Parts) -> str:
    """Rebuild a message from the output of `parts_of`; a plain `str` if all parts are strings."""
    message = MessageText(*parts)
    return str(message) if all(isinstance(part, str) for part in parts) else message


def render_references(text: str, name: Callable[[Reference], str]) -> str:
    """Replace each reference to an option or setting in a message with `name(reference)`."""
    return "".join(part if isinstance(part, str) else name(part) for part in parts_of(text))


def list_names(names: Iterable[str], limit: int = 5) -> str:
    """Join the first few distinct names for a message, such as "a, b, c, d, e and 2 more"."""
    unique = list(dict.fromkeys(names))
    more = f" and {len(unique) - limit:,} more" if len(unique) > limit else ""
    return ", ".join(unique[:limit]) + more
