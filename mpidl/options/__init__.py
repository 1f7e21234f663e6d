"""Typed, validated sections of settings.

A `Section` documents its fields under `Attributes:`, from which docs/reference/settings.md is
generated. Its `check` method rejects invalid combinations. `mpidl.base.registry.Choice` is a
section that selects an implementation by name.
"""

from __future__ import annotations

import inspect
import math
import re
import types
import typing
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cache
from typing import Annotated, Any, ClassVar, Self

import msgspec
from msgspec import Meta

from mpidl.base.files.decoding import decode_tree
from mpidl.base.messages import MessageText, Option, SettingName
from mpidl.errors import ConfigError, nearest

CORRECT = "correct that value (see docs/reference/settings.md)"
LARGEST = 1 << 53  # upper bound of integer settings; exact as a float
Positive = Annotated[int, Meta(ge=1, le=LARGEST)]
NotNegative = Annotated[int, Meta(ge=0, le=LARGEST)]
Rate = Annotated[float, Meta(gt=0)]
NotNegativeNumber = Annotated[float, Meta(ge=0)]
Fraction = Annotated[float, Meta(ge=0, le=1)]
MebiBytes = Annotated[float, Meta(ge=0, le=LARGEST)]
Share = Annotated[float, Meta(ge=0, lt=1)]  # below one: momenta, probabilities of dropping
SET: tuple[Any, ...] = ()  # in NEEDS: any value that is not 0


class OneOf:
    """Restricts a string to names known only at run time: `Annotated[str, OneOf(registry)]`."""

    def __init__(self, names: Iterable[str], *more: str) -> None:
        self._names = names
        self._more = more

    @property
    def names(self) -> tuple[str, ...]:
        return (*self._more, *self._names)

    def __contains__(self, name: object) -> bool:
        if not isinstance(name, str):
            return False
        return name in self._more or name in self._names  # a registry may take more than it lists


@dataclass(frozen=True)
class Place:
    """The position of a section in the settings tree, with context for its error messages.

    Attributes:
        path: Section names from the root of the tree to this section.
        origin: Maps the dotted name of a setting to its source, such as a file name.
        note: Called with a message for each setting that has no effect.
        remedy: Default remedy for invalid values.
    """

    path: tuple[str, ...] = ()
    origin: Callable[[str], str] = lambda name: ""
    note: Callable[[str], None] = lambda text: None
    remedy: str = CORRECT

    def name(self, key: str) -> str:
        """Return the dotted name of a setting, as used by `--set`."""
        return ".".join((*self.path, key))

    def inside(self, key: str) -> Place:
        """Return the `Place` that describes the subsection `key` of this section."""
        return replace(self, path=(*self.path, key))

    def error(self, what: str, key: str, *, remedy: str) -> ConfigError:
        """Return a ConfigError about the setting `key`."""
        return _setting_error(what, self.name(key), self.origin(self.name(key)), remedy)


def _setting_error(what: str, name: str, origin: str, remedy: str) -> ConfigError:
    """Return a ConfigError that names a setting, or the command-line option that set its value.

    Args:
        name: Dotted name of the setting, or an option of a command.
        origin: Source of the value: a file, "--set NAME=VALUE", or the command-line option that set
            an importer's setting.
    """
    option = next((text for text in (name, origin) if text[:2] == "--" and " " not in text), "")
    setting = "" if option else name
    return ConfigError(what, where=origin, setting=setting, option=option, remedy=remedy)


class Section(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Base class of settings sections, each of which corresponds to one TOML table."""

    # Settings that take effect only with another setting: key -> (other key, its values or SET)
    NEEDS: ClassVar[dict[str, tuple[str, tuple[Any, ...]]]] = {}
    # Options that raise an error, not just a note, if another implementation is chosen
    EXCLUSIVE: ClassVar[tuple[str, ...]] = ()

    @classmethod
    def read(cls, tree: Mapping[str, Any], place: Place) -> Self:
        """Build and validate this section from a nested dictionary of settings.

        Raises:
            ConfigError: A setting is unknown, missing or invalid.
        """
        check_keys(tree, cls.keys(), place)
        section = cls(**cls.read_values(tree, place))
        section.check(place)
        section.say_ineffective(tree, place)
        return section

    @classmethod
    def unfold(cls, value: Any) -> Any:
        """Expand a shorthand for this section to a dict; return any other value unchanged."""
        return value

    @classmethod
    def keys(cls) -> dict[str, Any]:
        """Return the type of each setting, by name."""
        return dict(_types(cls))

    @classmethod
    def read_values(cls, tree: Mapping[str, Any], place: Place) -> dict[str, Any]:
        """Return the settings in `tree`, converted to their declared types."""
        known = cls.keys()
        values: dict[str, Any] = {}
        for key, value in tree.items():
            kind, name = known[key], place.name(key)
            if not is_section(kind):
                where = place.origin(name)
                values[key] = check_value(name, value, kind, where, place.remedy)
                continue
            given = kind.unfold(value)
            if not isinstance(given, Mapping):
                remedy = f"write [{name}] and keys below it"
                raise place.error(f"{name!r} must be a section", key, remedy=remedy)
            values[key] = kind.read(given, place.inside(key))
        for field in fields_of(cls):
            if field.required and field.name not in tree:
                raise _missing(place, field.name, known[field.name])
        return values

    def check(self, place: Place) -> None:
        """Raise ConfigError if individually valid settings conflict with each other."""

    def say_ineffective(self, tree: Mapping[str, Any], place: Place) -> None:
        """Log a note for each setting in `tree` that has no effect because of another setting."""
        for key, (other, values) in self.NEEDS.items():
            value = getattr(self, other)
            if key in tree and not (value in values or (values == SET and value)):
                say_ineffective(place, key, place.name(other), value, values)

    def to_tree(self) -> dict[str, Any]:
        """Return the settings as a nested dictionary of plain values; the inverse of `read`."""
        tree: dict[str, Any] = {}
        for field in fields_of(type(self)):
            value = getattr(self, field.name)
            plain = value.to_tree() if isinstance(value, Section) else msgspec.to_builtins(value)
            tree |= {field.name: plain} if plain is not None else {}
        return tree


@cache  # otherwise this call dominates the time to read a configuration
def fields_of(kind: type[Section]) -> tuple[msgspec.structs.FieldInfo, ...]:
    return msgspec.structs.fields(kind)


@cache
def _types(kind: type[Section]) -> dict[str, Any]:
    return {field.name: field.type for field in fields_of(kind)}


def say_ineffective(
    place: Place, key: str, other: str, value: Any, values: tuple[Any, ...]
) -> None:
    """Report that `key` has no effect unless the setting `other` has one of `values`."""
    choices = " or ".join(map(repr, values))
    wanted = f"with {other} = {choices} only" if values else f"only if {other} is set"
    place.note(f"{place.name(key)} has no effect: {other} is {value!r}, and it works {wanted}")


def check_keys(tree: Iterable[str], known: Mapping[str, Any], place: Place) -> None:
    """Raise ConfigError for the first key of `tree` that is not in `known`."""
    for key in tree:
        if key not in known:
            raise unknown_key(place, key, known)


def unknown_key(place: Place, key: str, known: Iterable[str]) -> ConfigError:
    """Return the error for an unknown key, with a hint for a synonym or a misspelling."""
    from mpidl.options.synonyms import find_setting, setting_hint

    keys = sorted(known)
    is_run = bool(place.path) or "optim" in keys  # not the top level of another kind of file
    setting = find_setting(str(key), ".".join(place.path), keys) if is_run else ""
    remedy = setting_hint(setting) if setting else nearest(key, keys, place.name(""))
    return place.error(f"unknown key {place.name(key)!r}", key, remedy=remedy)


def suggest_value(setting: str, value: Any, choices: Iterable[str]) -> str:
    """Return the remedy for an invalid choice: a known synonym, or else the closest spelling."""
    from mpidl.options.synonyms import value_hint

    names = list(choices)
    return value_hint(setting, value, names) or nearest(str(value), names)


def is_section(kind: Any) -> bool:
    plain = isinstance(kind, type) and not isinstance(kind, types.GenericAlias)
    return plain and issubclass(kind, Section)


def _write_placeholder(key: str, kind: Any) -> str:
    """Return a TOML line for a key, with quotes only if its value may be a string."""
    return f'{key} = "..."' if re.search(r"\b(str|Literal|Path)\b", str(kind)) else f"{key} = ..."


def _missing(place: Place, key: str, kind: Any) -> ConfigError:
    name = place.name(key)
    if is_section(kind):
        required = [field for field in fields_of(kind) if field.required]
        lines = ", ".join(_write_placeholder(field.name, field.type) for field in required)
        remedy = f"add [{name}] and below it {lines}"
        return place.error(f"the section [{name}] is missing", key, remedy=remedy)
    section = ".".join(place.path)
    example = f"add {_write_placeholder(key, kind)} to the section [{section}], or --set {name}=..."
    if section == "loss":
        example += (
            ". A loss gets only (outputs, targets) from a batch: wrap it in such a function, or "
            "give the module a training_step"
        )
    return place.error(f"{name!r} is missing", key, remedy=example)


_LISTED = re.compile(r"^(?:Attributes|Args):\n(.*?)(?:\n\n|\Z)", re.DOTALL | re.MULTILINE)
_ENTRY = re.compile(r"^    (\w+): (.*(?:\n {5,}\S.*)*)", re.MULTILINE)


def full_names(tree: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the dotted name, such as "optim.lr", and the value of each setting in a tree."""
    for key, value in tree.items():
        if isinstance(value, Mapping):
            yield from full_names(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", value


def documented(kind: Any) -> dict[str, str]:
    """Return each setting's description from the docstrings of `kind` and its bases."""
    descriptions: dict[str, str] = {}
    for each in reversed(getattr(kind, "__mro__", (kind,))):
        text = inspect.cleandoc(each.__doc__ or "")
        if listed := _LISTED.search(text):
            descriptions |= {
                name: " ".join(words.split()) for name, words in _ENTRY.findall(listed[1])
            }
    return descriptions


def check_value(name: str, value: Any, kind: Any, where: str, remedy: str = CORRECT) -> Any:
    """Convert the value of the setting `name` to the type `kind`.

    Args:
        remedy: Remedy for an invalid value, unless a valid choice can be suggested.

    Raises:
        ConfigError: The value has the wrong type, is out of range or is not finite.
    """
    kinds = [getattr(each, "__origin__", each) for each in (kind, *typing.get_args(kind))]
    if type(value) is int and str in kinds and int not in kinds and float not in kinds:
        value = str(value)  # shells take the quotes from --set train.output="2026"
    finite = all(math.isfinite(number) for number in _numbers(value))
    names = choices_of(kind)
    try:
        converted = decode_tree(value, kind)
        if finite and not ((known := _one_of(kind)) and converted not in known):
            return converted
    except msgspec.ValidationError:
        pass
    words = [choice for choice in names if isinstance(choice, str)]
    if words and (isinstance(value, str) or name == "train.precision"):  # Lightning writes 16
        remedy = suggest_value(name, value, words)
    subject = Option(name) if name.startswith("--") else SettingName(name)
    what = MessageText(
        subject, f" is {value!r}, but must be {describe(kind) if finite else 'finite'}"
    )
    raise _setting_error(what, name, where, remedy)


def _numbers(value: Any) -> Iterator[float]:
    """Yield all floats in a nested value."""
    if isinstance(value, float):
        yield value
    elif isinstance(value, (list, dict)):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _numbers(item)


def _one_of(kind: Any) -> OneOf | None:
    constraints = (more for more in getattr(kind, "__metadata__", ()) if isinstance(more, OneOf))
    return next(constraints, None)


def choices_of(kind: Any) -> list[Any]:
    """Return the values that a `Literal` or `OneOf` type allows."""
    if typing.get_origin(kind) is typing.Literal:
        return list(typing.get_args(kind))
    if (names := _one_of(kind)) is not None:
        return list(names.names)
    return [choice for inner in typing.get_args(kind) for choice in choices_of(inner)]


def describe(kind: Any) -> str:
    """Describe a type for users, such as "a number above 0"."""
    origin, args = typing.get_origin(kind), typing.get_args(kind)
    if (names := _one_of(kind)) is not None:
        return "one of " + ", ".join(map(repr, names.names))
    if origin is typing.Annotated:
        return describe(args[0]) + _limits(
            [limit for limit in args[1:] if isinstance(limit, msgspec.Meta)]
        )
    if origin is typing.Literal:
        return ("one of " if len(args) > 1 else "") + ", ".join(repr(arg) for arg in args)
    if origin in (typing.Union, types.UnionType):
        return " or ".join(describe(arg) for arg in args if arg is not type(None))
    if origin is tuple:
        length = "" if args[-1] is Ellipsis else f" of {len(args)}"
        return f"a list{length} (each item {describe(args[0])})"
    plain = {
        bool: "true or false",
        int: "an integer",
        float: "a number",
        str: "a quoted string",
    }
    return plain.get(kind, "a table of options" if origin is dict else str(kind))


def _limits(metas: list[msgspec.Meta]) -> str:
    limits = []
    for meta in metas:
        limits += [f"above {meta.gt}"] if meta.gt is not None else []
        limits += [f"of at least {meta.ge}"] if meta.ge is not None else []
        limits += [f"below {meta.lt}"] if meta.lt is not None else []
        limits += [f"at most {meta.le}"] if meta.le not in (None, LARGEST) else []
    return " " + " and ".join(limits) if limits else ""
