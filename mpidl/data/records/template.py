"""Templates, which build the inputs of a model from the fields of a record. They run no code."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

from mpidl.data.records.record import FileRecord
from mpidl.errors import ConfigError, DataError
from mpidl.files.nesting import find_nesting_problem
from mpidl.messages import list_names
from mpidl.storage import current_operation

INPUTS = ("text", "text_pair", "prompt", "completion", "messages", "label")
PRESETS = {
    "alpaca": (r"prompt={instruction}\n\n{input?}", "completion={output}"),
    "sharegpt": ("messages={conversations}",),
    "openai": ("messages={body.messages?}", "prompt={body.prompt?}", "text={body.input?}"),
}
_SPEAKERS = {"human": "user", "gpt": "assistant", "chatgpt": "assistant"}  # of ShareGPT
_ESCAPES = {"{{": "{", "}}": "}", r"\n": "\n", r"\t": "\t", "\\\\": "\\"}
_TOKEN = re.compile(r"(\{\{|\}\}|\\[nt\\]|\{[^{}]+\}|[{}])")
_INDEX = re.compile(r"-?[0-9]{1,9}")
_EXCERPT = 600  # characters of an example that are shown
_USAGE = (
    f"name a preset ({', '.join(PRESETS)}), or write a text with fields, as in "
    "'prompt={title}: {turns[0]}'; write a brace as {{ or }}"
)


def split_path(path: str) -> list[str]:
    """Return the keys and indices of a field path such as "body.messages[0].content"."""
    return path.replace("[", ".").replace("]", "").split(".")


def look_up(fields: Mapping[str, Any], path: str) -> Any:
    """Return the value of a field or a field path, or None if the record has none."""
    if path in fields:
        return fields[path]
    value: Any = fields
    for key in split_path(path):
        if isinstance(value, list) and _INDEX.fullmatch(key):
            value = value[int(key)] if -len(value) <= int(key) < len(value) else None
        else:
            value = value.get(key) if isinstance(value, dict) else None
    return value


class _Slot(NamedTuple):
    """A field of a template, and the text before it. Without a path, it is the final text."""

    before: str
    path: str = ""
    is_optional: bool = False


def _parse_slots(text: str) -> list[_Slot]:
    slots = []
    before = ""
    for token in _TOKEN.split(text):
        if token in ("{", "}"):
            raise ConfigError(
                f"{text!r} has an unmatched brace", option="--template", remedy=_USAGE
            )
        if token in _ESCAPES or not token.startswith("{"):
            before += _ESCAPES.get(token, token)
        else:
            slots.append(_Slot(before, token[1:-1].removesuffix("?"), token.endswith("?}")))
            before = ""
    return [*slots, _Slot(before)] if before or not slots else slots


@dataclass(frozen=True)
class RecordTemplate:
    """The text from which each input of a model is built. An empty template changes nothing.

    Attributes:
        texts: Each input's template as the user has written it.
    """

    texts: Mapping[str, str]
    slots: Mapping[str, list[_Slot]]

    @classmethod
    def parse(cls, entries: Sequence[str]) -> RecordTemplate:
        """Parse the values of --template. A later entry replaces an input of an earlier one."""
        texts: dict[str, str] = {}
        for entry in (part for value in entries for part in PRESETS.get(value, [value])):
            name, _, text = entry.partition("=")
            if name not in INPUTS and re.match(r"[a-z_]+=", entry):
                remedy = f"use one of {', '.join(INPUTS)}; for literal text, write text={entry}"
                raise ConfigError(f"{name!r} is not an input", option="--template", remedy=remedy)
            texts |= {name: text} if name in INPUTS else {"text": entry}
        if "completion" in texts and "text" in texts:
            texts["prompt"] = texts.pop("text")
        texts = {name: texts[name] for name in INPUTS if name in texts}
        template = cls(texts, {name: _parse_slots(text) for name, text in texts.items()})
        if entries and not template.paths:
            raise ConfigError(f"{entries[0]!r} names no field", option="--template", remedy=_USAGE)
        return template

    def __bool__(self) -> bool:
        return bool(self.texts)

    @property
    def entries(self) -> tuple[str, ...]:
        """The template in the form that `parse` takes."""
        return tuple(f"{name}={text}" for name, text in self.texts.items())

    @property
    def paths(self) -> list[str]:
        """The fields that the template reads."""
        return [slot.path for slots in self.slots.values() for slot in slots if slot.path]

    def source_of(self, name: str) -> str:
        """Return the first field of an input; any other name is returned unchanged."""
        return self.slots[name][0].path if name in self.slots else name

    def select(self, names: Collection[str], head: Sequence[FileRecord]) -> RecordTemplate:
        """Keep the inputs in `names`, except optional ones that the first records lack."""
        slots = {
            name: slots
            for name, slots in self.slots.items()
            if name in names and any(not s.is_optional or has_field(head, s.path) for s in slots)
        }
        return RecordTemplate({name: self.texts[name] for name in slots}, slots)

    def find_missing(self, head: Sequence[FileRecord]) -> list[str]:
        """Return the required fields that none of the first records has."""
        slots = (slot for slots in self.slots.values() for slot in slots if not slot.is_optional)
        return [slot.path for slot in slots if slot.path and not has_field(head, slot.path)]

    def render(self, record: FileRecord) -> dict[str, Any]:
        """Return the inputs for a record, or raise `DataError` if it lacks a field."""
        return {name: _render(name, slots, record) for name, slots in self.slots.items()}


def has_field(records: Sequence[FileRecord], path: str) -> bool:
    """Return whether any record has a value for a field path."""
    return any(look_up(record.fields, path) is not None for record in records)


def _render(name: str, slots: list[_Slot], record: FileRecord) -> Any:
    pieces = []
    for before, path, is_optional in slots:
        value = look_up(record.checked(), path) if path else ""
        if value != value:  # pandas writes a missing string as NaN
            value = None
        if is_optional and value in (None, ""):
            continue
        if value is None:
            raise record.error(f"has no value for the field {path!r}", column=path)
        if len(slots) == 1 and not before and name in ("messages", "label"):
            return _convert_turns(value) if name == "messages" else value
        if isinstance(value, list | dict | bytes):
            what = f"the field {path!r} must be a string or a number, got {type(value).__name__}"
            raise record.error(what, f"name a part of it, as in {{{path}[0]}}", path)
        pieces += [before, str(value)]
    return "".join(pieces) if pieces else None


def _convert_turns(turns: Any) -> Any:
    """Convert the turns of ShareGPT to chat messages, and return other values unchanged."""
    if isinstance(turns, str) and not find_nesting_problem(turns.encode(errors="replace")):
        with suppress(ValueError):  # a cell of a CSV file
            turns = json.loads(turns)
    if not (isinstance(turns, list) and all(isinstance(t, dict) and "from" in t for t in turns)):
        return turns
    messages = [dict(turn) for turn in turns]
    for message in messages:
        speaker = str(message.pop("from"))
        message |= {"role": _SPEAKERS.get(speaker, speaker), "content": message.pop("value", None)}
    return messages


def find_record_preset(head: Sequence[FileRecord], names: Collection[str]) -> tuple[str, ...]:
    """Return the result of `detect_preset` for those fields whose values a preset can use."""
    usable = {
        name for record in head for name, value in record.fields.items() if _fits(name, value)
    }
    return detect_preset(usable.intersection(names))


def _fits(name: str, value: object) -> bool:
    if name == "conversations":
        turns = _convert_turns(value)
        return isinstance(turns, list) and any(isinstance(turn, dict) for turn in turns)
    if name == "body":
        return isinstance(value, dict) and not value.keys().isdisjoint(
            ("messages", "prompt", "input")
        )
    return name not in ("instruction", "input") or not isinstance(value, list | dict | bytes)


def detect_preset(names: Collection[str]) -> tuple[str, ...]:
    """Return the preset whose fields the records have, as the value of --template; or ()."""
    fields = set(names)
    if fields & {"messages", "prompt"}:
        return ()
    if "conversations" in fields:
        return ("sharegpt",)
    if "instruction" in fields and fields & {"input", "output"}:
        return ("alpaca",)
    return ("openai",) if {"custom_id", "body"} <= fields else ()


def describe_ignored(head: Sequence[FileRecord], paths: Collection[str]) -> str:
    """Return the names of the first records' fields that none of `paths` reads."""

    def find(fields: Mapping[str, Any], prefix: str) -> Iterator[str]:
        for name, value in fields.items():
            path = prefix + name
            if not any(f"{used}.".startswith((f"{path}.", f"{path}[")) for used in paths):
                yield path
            elif isinstance(value, dict) and path not in paths:
                yield from find(value, f"{path}.")

    names = list(dict.fromkeys(name for record in head for name in find(record.fields, "")))
    if current_operation().encrypted_inputs:
        return str(len(names))
    return ", ".join(ascii(n) if not n.isprintable() else n[:80] for n in names[:50]) or "none"


def show_content(text: str) -> str:
    """Quote a text from the data for a message, unless an input is encrypted."""
    if current_operation().encrypted_inputs:
        return "(not shown, because an input is encrypted)"
    if len(text) <= _EXCERPT:
        return repr(text)
    return f"{text[: _EXCERPT // 2]!r} ... {text[-_EXCERPT // 2 :]!r}"


def missing_field(name: str, names: Sequence[str], where: str, option: str) -> DataError:
    """Return the error for a field that the files do not have."""
    what = f"has no field {name!r}; its fields are {list_names(names) or 'none'}"
    remedy = (
        f"name a field with {option}, or join fields as in --template '{{title}}: {{turns[0]}}'; "
        "with --no-header, the columns of a CSV file are column1, column2 and so on"
    )
    return DataError(what, file=where, column=name, option=option, remedy=remedy)
