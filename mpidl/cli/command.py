"""What a command is: a section of options, read from the command line, that can be run.

A field of the section is an option. Its name, type, limits and default are those of the flag, and
what the docstring says of it is the help: `batch: Positive = 64` is `--batch BATCH`. `Flag` and
`Positional` tell the command line what a field cannot. Options that several commands share are a
group of their own, which is the type of a field.
"""

from __future__ import annotations

import argparse
import inspect
import math
import sys
import types
import typing
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Self

import msgspec

from mpidl.options import Section, check_value, choices_of, documented, fields_of, is_section

if TYPE_CHECKING:
    from mpidl.storage.journal import AuditedCommand

JsonObject = dict[str, Any]  # what a command has done, for --json; `status` is its exit status


@dataclass(frozen=True)
class Flag:
    """How the command line takes a field, where its name and type do not tell.

    Attributes:
        name: The flag, such as --for (default: the name of the field).
        metavar: What stands for a value in the help.
        read: Makes the value of a text, or raises `argparse.ArgumentTypeError`.
        known: Names or forms of the value, which the help lists.
        text: The help, where several commands have the option (default: the docstring).
    """

    name: str = ""
    metavar: str | None = None
    read: Callable[[str], Any] | None = None
    known: Iterable[str] = ()
    text: str = ""


class Positional(Flag):
    """A field that stands on the command line without a flag."""


class OptionGroup(Section, frozen=True):
    """Options that belong together; commands that share them have a field of this type."""

    TITLE: ClassVar[str] = ""  # above them in the help
    AT_MOST_ONE: ClassVar[tuple[str, ...]] = ()  # of these fields may be given
    EXACTLY_ONE: ClassVar[tuple[str, ...]] = ()
    HIDDEN: ClassVar[tuple[str, ...]] = ()  # fields without a flag of their own

    @classmethod
    def add_arguments(cls, parser: Any) -> None:
        """Declare the options to a parser of argparse."""
        parser = parser.add_argument_group(cls.TITLE) if cls.TITLE else parser
        alone, group = cls.AT_MOST_ONE or cls.EXACTLY_ONE, parser
        if alone:
            group = parser.add_mutually_exclusive_group(required=bool(cls.EXACTLY_ONE))
        texts = documented(cls)
        for field in fields_of(cls):
            kind = cls.keys()[field.name]
            if is_section(kind):
                kind.add_arguments(parser)
            elif field.name not in cls.HIDDEN:
                names, options = describe_argument(field, kind, texts.get(field.name, ""))
                (group if field.name in alone else parser).add_argument(*names, **options)

    @classmethod
    def take(cls, given: Mapping[str, Any]) -> Self:
        """The options that a parser has found.

        Raises:
            ConfigError: A value is beyond its limits.
        """
        values: dict[str, Any] = {}
        for field in fields_of(cls):
            kind = cls.keys()[field.name]
            if is_section(kind):
                values[field.name] = kind.take(given)
                continue
            value = given[field.name]
            values[field.name] = tuple(value or ()) if _repeats(kind) else value
            if value != field.default and any(isinstance(n, msgspec.Meta) for n in _notes(kind)):
                name = describe_argument(field, kind, "")[0][0]
                check_value(name, value, kind, "", "choose another value")
        return cls(**values)


@dataclass(frozen=True)
class Duty:
    """What a command owes. Options stand here by the names of their fields.

    Attributes:
        about: Arguments that its record names; None: there is no record.
        right: That the policy has to grant; empty: none.
        given: Arguments of which one must be there for the right to be needed; empty: always.
        absent: An argument with which it is not needed.
        model: With a checkpoint that is used: needs the right "infer" for it.
        data: With data that are read: need the right "read" for each.
        writes: With the file or data set that is written, whose digest is recorded.
        tells: Parts of the command's result that are recorded.
        ranks: Whether the command runs on ranks; else in one process, without MPI.
    """

    about: tuple[str, ...] | None = None
    right: str = ""
    given: tuple[str, ...] = ()
    absent: str = ""
    model: str = ""
    data: tuple[str, ...] = ()
    writes: str = ""
    tells: tuple[str, ...] = ()
    ranks: bool = False


NOTHING = Duty()


class Command(OptionGroup, frozen=True, kw_only=True, dict=True):
    """Base of all commands.

    Attributes:
        json: Print one JSON object as the last line of stdout.
        passed: What stands behind "--", for a command that starts other programs.
    """

    HIDDEN = ("json", "passed")
    DUTY: ClassVar[Duty] = NOTHING  # rights that it needs, and its records
    ACTIONS: ClassVar[Mapping[str, type[Command]]] = {}  # by name: `mpidl keys issue`
    STARTS_PROGRAMS: ClassVar[bool] = False

    json: bool = False
    passed: tuple[str, ...] = ()

    def run(self) -> JsonObject:
        """Do it.

        Raises:
            MpidlError: It cannot be done.
        """
        raise NotImplementedError

    @cached_property
    def audit(self) -> AuditedCommand:
        """Takes what this command does for the audit log."""
        from mpidl.storage.journal import AuditedCommand

        return AuditedCommand()

    @classmethod
    def explain_unknown(cls, given: argparse.Namespace) -> str:
        """What to do about arguments that nobody knows; empty if there is nothing special."""
        return ""

    @classmethod
    def add_arguments(cls, parser: Any, *, json: Any = False) -> None:
        """See `OptionGroup`; also those of its actions, behind which --json may stand, too."""
        parser.set_defaults(command_class=cls, passed=())
        about = argparse.SUPPRESS if json else "print one JSON object as the last line of stdout"
        parser.add_argument("--json", action="store_true", default=json, help=about)
        super().add_arguments(parser)
        if not cls.ACTIONS:
            return
        actions = parser.add_subparsers(dest="action", required=True, metavar="ACTION")
        for name, kind in cls.ACTIONS.items():
            text = _as_help((inspect.getdoc(kind) or "").partition("\n")[0])
            kind.add_arguments(actions.add_parser(name, help=text), json=argparse.SUPPRESS)


def describe_argument(
    field: msgspec.structs.FieldInfo, kind: Any, text: str
) -> tuple[list[str], dict[str, Any]]:
    """The arguments of `add_argument` for a field.

    Args:
        kind: Its type, with limits and notes.
        text: What its docstring says.
    """
    flag = next((note for note in _notes(kind) if isinstance(note, Flag)), Flag())
    found: dict[str, Any] = {"help": _write_help(text, flag, field.default)}
    inner, optional = _plain(kind)
    word = field.name.replace("_", "-")
    if inner is bool:
        word = f"no-{word}" if field.default is True else word
        plain = "store_false" if field.default is True else "store_true"
        action = argparse.BooleanOptionalAction if optional else plain
        names = [flag.name or f"--{word}"]
        return names, found | {"action": action, "dest": field.name, "default": field.default}
    read = flag.read or {int: int, float: float, Path: Path}.get(inner)
    found |= {"type": read} if read else {}
    found |= {"choices": choices} if (choices := choices_of(kind)) else {}
    if isinstance(flag, Positional):
        several = ("+" if field.required else "*") if _repeats(kind) else None
        found |= {"nargs": several or (None if field.required else "?"), "metavar": flag.metavar}
        default = {} if field.required or several else {"default": field.default}
        return [field.name], found | default
    name = flag.name or f"--{word}"
    shown = None if choices else name.strip("-").replace("-", "_").upper()
    found |= {"dest": field.name, "metavar": flag.metavar or shown, "required": field.required}
    if _repeats(kind):
        return [name], found | {"action": "append", "default": []}
    return [name], found | ({} if field.required else {"default": field.default})


def _write_help(text: str, flag: Flag, default: Any) -> str:
    """The help of an option: what its docstring says, known names, and the default."""
    text = text or flag.text
    known = ", ".join(flag.known)
    shown = f"{_as_help(text)}: {known}" if known else _as_help(text)
    if default is True:
        shown = f"do not {shown}"
    elif isinstance(default, (int, float)) and default not in (False, math.inf):
        default = f"{default:g}"
    if isinstance(default, (str, Path)) and str(default) and "default:" not in text:
        shown += f" (default: {default})"
    return shown.replace("%", "%%")


def _as_help(text: str) -> str:
    """A sentence of a docstring as help has it: "A file." is "a file"."""
    first = text.partition(" ")[0]
    lowered = text[:1].lower() + text[1:] if first == "A" or first[1:].islower() else text
    return lowered.removesuffix(".")


def _notes(kind: Any) -> Iterator[Any]:
    """What `Annotated` adds to a type, however deep."""
    yield from getattr(kind, "__metadata__", ())
    for inner in typing.get_args(kind):
        if typing.get_origin(inner) is typing.Annotated:
            yield from _notes(inner)


def _plain(kind: Any) -> tuple[Any, bool]:
    """A type without notes, of one value; and whether that may be None."""
    optional = False
    while typing.get_origin(kind) is not None:
        inner = [one for one in typing.get_args(kind) if one not in (type(None), Ellipsis)]
        optional |= typing.get_origin(kind) in (typing.Union, types.UnionType)
        kind = inner[0]
    return kind, optional


def _repeats(kind: Any) -> bool:
    """Whether an option may be given several times: `tuple[str, ...]`."""
    while typing.get_origin(kind) is typing.Annotated:
        kind = typing.get_args(kind)[0]
    return typing.get_origin(kind) is tuple and Ellipsis in typing.get_args(kind)


def describe_command(kind: type[Command]) -> str:
    """What a command does: the docstring of its module."""
    return sys.modules[kind.__module__].__doc__ or ""
