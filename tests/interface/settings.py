"""Keys of the configuration files."""

from __future__ import annotations

import json
import types
import typing
from collections.abc import Iterator
from typing import Any

import msgspec

from tests.interface.facts import Facts, Interface, look_up, text_of

FILES = {  # file and section -> its class
    "run.toml": "mpidl.config:Config",
    "models.toml models.NAME": "mpidl.serving.settings:ModelSettings",
    "models.toml server": "mpidl.serving.settings:ServerSettings",
    "models.toml security": "mpidl.serving.settings:SecuritySettings",
    "cluster.toml cluster": "mpidl.cluster.profile:ClusterConfig",
    "cluster.toml partitions.NAME": "mpidl.cluster.schedulers.base:Partition",
}
LIMITS = {"gt": ">", "ge": ">=", "lt": "<", "le": "<="}
NO_LIMIT = 1 << 50  # larger ones are no count of anything


def kind_of(kind: Any) -> tuple[str, list[str]]:
    """A type in short, and the words that it lists."""
    origin, args = typing.get_origin(kind), typing.get_args(kind)
    if origin is typing.Literal:
        return "word", [str(arg) for arg in args]
    if origin is typing.Annotated:
        return _annotated(args)
    if origin in (typing.Union, types.UnionType):
        parts = [kind_of(arg) for arg in args if arg is not type(None)]
        texts = sorted({text for text, _ in parts})
        return "|".join(texts), [word for _, words in parts for word in words]
    if origin is not None:
        inner = "|".join(sorted({kind_of(arg)[0] for arg in args if arg is not Ellipsis}))
        return f"{origin.__name__}[{inner}]", []
    return getattr(kind, "__name__", str(kind)), []


def _annotated(args: tuple[Any, ...]) -> tuple[str, list[str]]:
    text, words = kind_of(args[0])
    for more in args[1:]:
        if hasattr(more, "names"):
            return "word", [*more.names]
        for limit, sign in LIMITS.items():
            bound = getattr(more, limit, None)
            if bound is not None and abs(bound) < NO_LIMIT:
                text += f"{sign}{bound:g}"
    return text, words


def describe(field: msgspec.structs.FieldInfo, kind: Any) -> Facts:
    """What a key may hold."""
    text, words = kind_of(kind)
    facts: Facts = {"kind": text}
    if words:
        facts["words"] = sorted(set(words))
    if field.default is not msgspec.NODEFAULT:
        facts["default"] = field.default
    elif field.required:
        facts["required"] = True
    plain: Facts = json.loads(json.dumps(facts, default=text_of))
    return plain


def keys_of(section: Any, path: str = "", chosen: str = "") -> Iterator[tuple[str, Facts]]:
    """The keys of a section and of those in it, with the options of everything it can choose."""
    registry, key = (getattr(section, name, None) for name in ("REGISTRY", "KEY"))
    if registry is not None and key is None:  # every key is an implementation
        for name in registry:
            yield f"{path}{name}{chosen}", {"kind": "section"}
            yield from keys_of(registry.options(name), f"{path}{name}.", chosen)
        return
    own = hasattr(section, "keys")
    hints = section.keys() if own else typing.get_type_hints(section, include_extras=True)
    for field in msgspec.structs.fields(section):
        kind = hints.get(field.name)
        if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
            yield from keys_of(kind, f"{path}{field.name}.", chosen)
        elif kind is not None:
            yield f"{path}{field.name}{chosen}", describe(field, kind)
    for name in registry or ():
        yield from keys_of(registry.options(name), path, f"{chosen} [{path}{key}={name}]")


def collect() -> Interface:
    """The keys of all files."""
    return {
        f"toml {file} {key}": facts
        for file, place in FILES.items()
        for key, facts in keys_of(look_up(place))
    }
