"""What is lost of a list: that a program, command line or file of then does not work any more."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from tests.interface.declared import is_importable
from tests.interface.facts import Facts, Interface, look_up
from tests.interface.python import Signature, describe

WIDER = {("1", "'+'"), ("1", "'*'"), ("1", "'?'"), ("'+'", "'*'")}  # numbers of values


def compare_calls(old: Signature | None, new: Signature | None) -> Iterator[str]:
    """Why calls that fitted `old` may not fit `new`."""
    if old is None or new is None:
        return
    now = {name: (index, kind, default) for index, (name, kind, *default) in enumerate(new)}
    kinds = {kind for _, kind, *_ in new}
    for index, (name, kind, *default) in enumerate(old):
        if kind in ("*", "**"):
            if kind not in kinds:
                yield f"takes no {kind}{name} any more"
        elif name not in now:
            if "**" not in kinds:
                yield f"has no parameter {name!r} any more"
        else:
            yield from _compare_parameter(name, (index, kind, default), now[name])
    known = {name for name, *_ in old}
    for name, kind, *default in new:
        if name not in known and not default and kind not in ("*", "**"):
            yield f"needs the new parameter {name!r}"


def _compare_parameter(
    name: str,
    old: tuple[int, str, list[str]],
    new: tuple[int, str, list[str]],
) -> Iterator[str]:
    (before, kind, default), (place, now, present) = old, new
    if kind in ("", "/") and now == "k":
        yield f"takes {name!r} only by name"
    elif kind == "" and now == "/":
        yield f"takes {name!r} only by position"
    elif kind in ("", "/") and place != before:
        yield f"{name!r} is number {place + 1}, not {before + 1}"
    if default and not present:
        yield f"{name!r} has no default any more"
    elif default and default != present:
        yield f"{name!r} is {present[0]} by default, was {default[0]}"


def compare_members(thing: Any, old: Facts, new: Facts) -> Iterator[str]:
    """What objects of a class have lost."""
    for name, call in old["members"].items():
        if name in new["members"]:
            yield from (f"{name}: {what}" for what in compare_calls(call, new["members"][name]))
        elif not hasattr(thing, name):  # it may come from a base in PyTorch
            yield f"has no {name!r} any more"


def compare_names(place: str, old: Facts) -> Iterator[str]:
    """What is lost of a name to import."""
    if not is_importable(place):
        return
    thing = look_up(place)
    if thing is None:
        yield "gone"
        return
    new = describe(thing)
    if old["is"] != new["is"] and not {old["is"], new["is"]} <= {"class", "function"}:
        yield f"was a {old['is']}, is a {new['is']}"
        return
    yield from compare_calls(old.get("call"), new.get("call"))
    if old["is"] == new["is"] == "class":
        yield from compare_members(thing, old, new)
    gone = set(old.get("keys", ())) - set(new.get("keys", ()))
    yield from (f"has no {key!r} any more" for key in sorted(gone))
    if "value" in old and old["value"] != new.get("value"):
        yield f"is {new.get('value')}, was {old['value']}"


def compare_flags(old: Facts, new: Facts) -> Iterator[str]:
    """What is lost of a flag or positional argument."""
    takes = old.get("takes"), new.get("takes")
    if takes[0] != takes[1] and takes not in WIDER:
        yield f"takes {takes[1]} values, took {takes[0]}"
    gone = set(old.get("choices", ())) - set(new.get("choices", old.get("choices", ())))
    yield from (f"does not take {name!r} any more" for name in sorted(gone))
    if new.get("required") and not old.get("required"):
        yield "is required now"
    before, now = old.get("default"), new.get("default")
    if "takes" in old and before != now and (before, now) != (None, "[]"):
        yield f"is {now} by default, was {before}"
    if old.get("repeats") and not new.get("repeats"):
        yield "cannot be repeated any more"


def accepts_all(new: str, old: str) -> bool:
    """Return whether a kind is another kind, possibly with a lower inclusive minimum."""
    now, then = (re.fullmatch(r"(\w+)>=(-?\d+)(<.*)?", kind) for kind in (new, old))
    if now and then and now.group(1, 3) == then.group(1, 3):
        return int(now[2]) <= int(then[2])
    return new == old


def compare_settings(old: Facts, new: Facts) -> Iterator[str]:
    """What is lost of a setting."""
    for word in old.get("words", ()):
        if word not in new.get("words", [word]):
            yield f"does not take {word!r} any more"
    if new.get("required") and not old.get("required"):
        yield "is required now"
    kinds = set(old["kind"].split("|")), set(new["kind"].split("|"))
    chosen = old["kind"] == "str" and new["kind"] == "word"  # its words are checked earlier now
    is_kept = all(any(accepts_all(now, then) for now in kinds[1]) for then in kinds[0])
    if not is_kept and not chosen:
        yield f"is {new['kind']}, was {old['kind']}"
    if "default" in old and old["default"] != new.get("default"):
        yield f"is {new.get('default')!r} by default, was {old['default']!r}"


def compare_variables(old: Facts, new: Facts) -> Iterator[str]:
    """What is lost of an environment variable."""
    if old["default"] != new["default"]:
        yield f"is {new['default']!r} by default, was {old['default']!r}"
    gone = set(old.get("choices", ())) - set(new["choices"])
    yield from (f"does not take {name!r} any more" for name in sorted(gone))


def compare(old: Interface, new: Interface) -> Iterator[str]:
    """Yield "NAME: WHAT" for each loss. Stored files have their own tests, in tests/promise."""
    for name, facts in old.items():
        kind, _, rest = name.partition(" ")
        present = new.get(name)
        said: Iterator[str] = iter(())
        if kind == "python":
            said = compare_names(rest, facts)
        elif present is None:
            said = iter(("gone",))
        elif kind == "command":
            said = compare_flags(facts, present)
        elif kind == "toml":
            said = compare_settings(facts, present)
        elif kind == "env":
            said = compare_variables(facts, present)
        elif kind in ("grpc", "exit") and facts != present:
            said = iter((f"is {present}, was {facts}",))
        yield from (f"{name}: {what}" for what in said)
