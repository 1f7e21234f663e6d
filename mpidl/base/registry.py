"""Registries of named implementations, which are imported on first use.

A registered class declares its options in a nested `Options` section (see `mpidl.options`).
Validation, command-line choices and docs/reference/settings.md are derived from the registries.
"""

from __future__ import annotations

import importlib
import inspect
import sys
import typing
from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any, ClassVar, Generic, Self, TypeVar

import msgspec

from mpidl.errors import ConfigError
from mpidl.options import (
    Place,
    Section,
    check_keys,
    fields_of,
    say_ineffective,
    suggest_value,
    unknown_key,
)

T = TypeVar("T")


def export_lazily(package: str, *entries: str) -> None:
    """Let a package import the names that it exports on first use (PEP 562).

    Args:
        entries: "module:name name ...", for each module that defines such names.
    """
    module = sys.modules[package]
    pairs = (entry.split(":") for entry in entries)
    sources = {name: source for source, names in pairs for name in names.split()}

    def get(name: str) -> Any:
        if name not in sources:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        vars(module)[name] = value = getattr(importlib.import_module(sources[name]), name)
        return value

    vars(module).update(__getattr__=get, __dir__=lambda: sorted({*vars(module), *sources}))


class NoOptions(Section, frozen=True):
    """An empty options section."""


class Registry(Mapping[str, T], Generic[T]):
    """A lazy mapping from names to implementations of one kind.

    Args:
        kind: Noun for error messages, such as "strategy" or "optimizer".
        setting: The setting that selects an entry, such as "sync.strategy".
        entries: Maps each name to "package.module:attribute".
    """

    def __init__(self, kind: str, setting: str, entries: Mapping[str, str]) -> None:
        self.kind = kind
        self.setting = setting
        self.entries = dict(entries)
        self._loaded: dict[str, T] = {}

    def __getitem__(self, name: str) -> T:
        """Import and return the implementation `name`; raise ConfigError if it is unknown."""
        if name not in self._loaded:
            self.check(name)
            module, _, attribute = self.entries[name].partition(":")
            self._loaded[name] = getattr(importlib.import_module(module), attribute)
        return self._loaded[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self.entries)

    def __len__(self) -> int:
        return len(self.entries)

    def __contains__(self, name: object) -> bool:
        return name in self.entries

    def check(self, name: Any, where: str = "") -> None:
        """Raise ConfigError, with a suggestion, if `name` is not registered."""
        if not isinstance(name, str) or name not in self.entries:
            words = str(name).replace("+", ",").split(",")
            several = any(word.strip() in self.entries for word in words)
            what = f"choose one {self.kind}" if several else f"there is no such {self.kind}"
            is_option = self.setting.startswith("--")
            raise ConfigError(
                f"{self.setting} is {name!r}: {what}",
                where=where,
                setting="" if is_option else self.setting,
                option=self.setting if is_option else "",
                remedy=suggest_value(self.setting, name, self.entries),
            )

    def options(self, name: str) -> type[Section]:
        """Return the options section of the implementation `name`."""
        return options_of(self[name])


@cache
def options_of(implementation: Any) -> type[Section]:
    """Return a class's `Options`, or a section built from a function's keyword-only arguments."""
    declared = getattr(implementation, "Options", None)
    if declared is not None:
        return typing.cast("type[Section]", declared)
    if inspect.isclass(implementation):
        return NoOptions
    function = getattr(implementation, "func", implementation)  # of a functools.partial
    hints = typing.get_type_hints(function, include_extras=True)
    parameters = inspect.signature(implementation).parameters.values()
    fields = [(p.name, hints[p.name], p.default) for p in parameters if p.kind is p.KEYWORD_ONLY]
    section = msgspec.defstruct(
        f"{function.__name__}_options", fields, bases=(Section,), frozen=True, kw_only=True
    )
    section.__doc__ = function.__doc__
    return typing.cast("type[Section]", section)


class Choice(Section, frozen=True):
    """A settings section that selects an implementation by name and holds its options.

    Setting an option that belongs to a different implementation logs a note. If that implementation
    lists the option in `EXCLUSIVE`, an error is raised instead.
    """

    KEY: ClassVar[str] = "name"
    REGISTRY: ClassVar[Registry[Any]]
    NONE: ClassVar[str] = ""  # the name that chooses nothing, where there is one
    # Settings that are newer than the registry: an implementation's option of that name comes first
    _OVERRIDABLE: ClassVar[tuple[str, ...]] = ()

    options: Section = NoOptions()

    @property
    def chosen(self) -> Any:
        """Return the selected implementation."""
        return self.REGISTRY[getattr(self, self.KEY)]

    @classmethod
    def unfold(cls, value: Any) -> Any:
        """Expand the shorthand `compression = "topk"` to a section with that name."""
        return {cls.KEY: value} if isinstance(value, str) else value

    @classmethod
    def keys(cls) -> dict[str, Any]:
        """Return the section's settings, excluding the implementation's options."""
        return {key: kind for key, kind in super().keys().items() if key != "options"}

    @classmethod
    def read(cls, tree: Mapping[str, Any], place: Place) -> Self:
        """Read the section and the options of the selected implementation."""
        known = cls.keys()
        default = next(f.default for f in fields_of(cls) if f.name == cls.KEY)
        name = tree.get(cls.KEY, default)
        if name == cls.NONE:
            kind: type[Section] = NoOptions
        else:
            cls.REGISTRY.check(name, place.origin(place.name(cls.KEY)))
            kind = cls.REGISTRY.options(name)
        option_keys = kind.keys()
        settings, options = {}, {}
        for key, value in tree.items():
            if key in known and not (key in cls._OVERRIDABLE and key in option_keys):
                settings[key] = value
            elif key in option_keys:
                options[key] = value
            else:
                cls._unused(key, value, name, place, {*known, *option_keys})
        values = cls.read_values(settings, place)
        section = cls(**values, options=kind.read(options, place))
        section.check(place)
        section.say_ineffective(tree, place)
        return section

    @classmethod
    def _unused(cls, key: str, value: Any, name: str, place: Place, known: set[str]) -> None:
        """Log a note or raise an error for a key that the selected implementation lacks."""
        setting = place.name(cls.KEY)
        kinds = {other: cls.REGISTRY.options(other) for other in cls.REGISTRY}
        holders = {other: kind for other, kind in kinds.items() if key in kind.keys()}
        if not holders:
            raise unknown_key(place, key, known)
        holder = next(iter(holders.values()))
        converted = holder.read_values({key: value}, place)[key]
        default = next(field.default for field in fields_of(holder) if field.name == key)
        if converted != default and any(key in kind.EXCLUSIVE for kind in holders.values()):
            listed = " or ".join(f'"{other}"' for other in holders)
            raise place.error(
                f"{place.name(key)} works with {setting} = {listed} only, not with {name!r}",
                key,
                remedy=f"set {setting} = {listed}, or remove {place.name(key)}",
            )
        if converted != default:
            say_ineffective(place, key, setting, name, tuple(holders))

    def to_tree(self) -> dict[str, Any]:
        """Return this section's settings and the selected implementation's options in one dict."""
        tree = super().to_tree()
        options: dict[str, Any] = tree.pop("options")
        return tree | options


class Selection(Section, frozen=True):
    """A settings section whose keys select implementations and whose values are their options.

    Attributes:
        entries: The options of each selected implementation, by name.
    """

    REGISTRY: ClassVar[Registry[Any]]

    entries: dict[str, Section] = {}  # noqa: RUF012 (msgspec copies it)

    @classmethod
    def keys(cls) -> dict[str, Any]:
        """Return the options section of every registered implementation."""
        return {name: cls.REGISTRY.options(name) for name in cls.REGISTRY}

    @classmethod
    def read(cls, tree: Mapping[str, Any], place: Place) -> Self:
        known, entries = cls.keys() if tree else {}, {}  # `keys` imports every implementation
        check_keys(tree, known, place)
        for key, value in tree.items():
            if not isinstance(value, Mapping):
                raise place.error(
                    f"{place.name(key)} is {value!r}, but must be a table of options",
                    key,
                    remedy=f"write {key} = {{}} for its defaults",
                )
            entries[key] = known[key].read(value, place.inside(key))
        section = cls(entries=entries)
        section.check(place)
        return section

    def to_tree(self) -> dict[str, Any]:
        return {name: options.to_tree() for name, options in self.entries.items()}
