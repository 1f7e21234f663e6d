"""Opens files of records for a model, and finds the fields that hold its inputs.

The first of these rules that applies decides:

1. The options --template, --text and --feature.
2. The template or the fields of the training data, if the file has these fields.
3. The template of a known format, such as Alpaca.
4. Fields with a usual name, such as "text", or the only field of text.

For example, a classifier was trained on the field "review". A file with "id", "title" and "review"
gets the mapping {"text": "review"} by rule 2. One with "id" and "body" gets {"text": "body"} by
rule 4. One with "title" and "body" is rejected, and needs --text.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.base.log import logger
from mpidl.comm.context import Context
from mpidl.data.schema.plan import OPEN
from mpidl.data.sources.source import LABEL_NAMES
from mpidl.errors import ConfigError, DataError
from mpidl.importers.formats.tabular import CsvImporter
from mpidl.importers.records.files import RECORD_OPTIONS, RecordFiles, split_names
from mpidl.importers.records.record import CORRECT, FileRecord, count_bytes
from mpidl.importers.records.template import (
    INPUTS,
    RecordTemplate,
    describe_ignored,
    find_record_preset,
    has_field,
    look_up,
)
from mpidl.inference.predict import Predictor
from mpidl.options import Place
from mpidl.storage import current_operation

IMAGE, LABEL = "image", "label"
_IMAGE_NAMES = (IMAGE, "file_name", "image_path", "path", "file")
_PROBED = 8  # records among which one must be all numbers, for the file to count as a table
_OPTIONS = frozenset({*RECORD_OPTIONS, "features", "label", "plan", "tokenizer"})
_NO_TEMPLATE = RecordTemplate.parse(())
_INPUTS = {  # that a template can build for each kind of model
    "text": ("text", "text_pair"),
    "prompt": ("messages", "prompt", "text"),
    "example": ("messages", "prompt", "completion", "text"),
    "fields": INPUTS,
    IMAGE: (),
}
RECORD_BYTES = 4  # the cost of a record besides its text


@dataclass(frozen=True)
class RecordMapping:
    """How a record becomes the inputs of a model.

    Attributes:
        names: For each input, its field or an input of `template`. If empty, the model gets all
            fields.
    """

    names: Mapping[str, str]
    template: RecordTemplate = _NO_TEMPLATE

    @property
    def paths(self) -> list[str]:
        """The fields that are read."""
        plain = [field for field in self.names.values() if field not in self.template.texts]
        return [*plain, *self.template.paths]

    def apply(self, record: FileRecord) -> dict[str, Any]:
        """Return the inputs, which are None if a field is missing. Raises `DataError`."""
        fields = record.checked()
        if not self.names:
            return fields
        if self.template:
            fields = fields | self.template.render(record)
        return {
            name: record.image_bytes(field) if name == IMAGE else look_up(fields, field)
            for name, field in self.names.items()
        }

    def scan(
        self,
        files: RecordFiles,
        context: Context,
        base: int = RECORD_BYTES,
        limit: int = sys.maxsize,
    ) -> None:
        """Index the files. A record costs `base` and at most `limit` bytes of text. Collective."""
        paths = self.paths or [name for name in files.names if name not in files.keys]
        if IMAGE in self.names or not limit:
            paths = []

        def weigh(record: FileRecord) -> int:
            return base + min(sum(count_bytes(look_up(record.fields, p)) for p in paths), limit)

        files.select(paths)
        notes = files.scan(weigh).notes()
        files.select(self.paths or None)
        if context.is_root:
            for note in notes:
                logger.notice(note)

    def describe(self, files: RecordFiles) -> str:
        """Describe which fields are used and ignored."""
        names = self.names or {name: name for name in files.names if name not in files.keys}
        texts = self.template.texts
        used = [
            f"{name}={texts.get(field, f'{{{field}}}')}"
            for name, field in names.items()
            if field in texts or has_field(files.head, field)
        ]
        ignored = describe_ignored(files.head, [*(self.paths or names), *files.keys])
        ids = f"; ids: {', '.join(files.keys)}" if files.keys else ""
        return f"fields used: {', '.join(used[:50])}{ids}; ignored: {ignored}"


def open_record_files(
    paths: Sequence[Path], options: Mapping[str, Any], context: Context, predictor: Predictor
) -> RecordFiles:
    """Open files with the options for raw files that apply to records. Collective."""
    plan = options.get("plan", OPEN)
    kinds = {column.kind for column in plan.columns.values()}
    unknown = sorted(options.keys() - _OPTIONS - {"by_position"})
    only_selects = bool(kinds) and kinds <= {"id", "drop"}
    if plan.names:
        unknown.append("rename")
    elif plan != OPEN and not only_selects:
        unknown.append("read")
    with context.fail_together("reading the command line"):
        if unknown:
            raise ConfigError(
                "does not apply to records, which the model converts itself",
                option=f"--{unknown[0].replace('_', '-')}",
                remedy="use only --text, --template, --feature, --label, --read NAME=id, "
                "--read NAME=drop, and the options of CSV files",
            )
        given = {key: options[key] for key in RECORD_OPTIONS if key in options}
        CsvImporter.Options.read(given, Place(origin=lambda key: f"--{key.replace('_', '-')}"))
        trained = [*predictor.fields.values(), *RecordTemplate.parse(predictor.template).paths]
    return RecordFiles(paths, context, options, trained)


def choose_fields(
    files: RecordFiles,
    takes: str,
    options: Mapping[str, Any],
    context: Context,
    predictor: Predictor,
    *,
    labeled: bool = False,
) -> RecordMapping:
    """Return the user's mapping, or else that of the training data or a usual one. Collective.

    Args:
        takes: "image", "text", "prompt" (for generation), "example" (to score a language model),
            or "fields" (for a custom module).
        labeled: Whether the model needs the input `LABEL`.
    """
    trained = _complete_inputs(predictor.fields, files.names)
    usual = (trained.pop(LABEL, LABEL), *sorted(LABEL_NAMES))
    inputs = list(_INPUTS[takes])
    if labeled and not options.get("label"):
        inputs.append(LABEL)
    with context.fail_together(f"reading {files.where}"):
        template = _choose_template(files, takes, options, inputs, predictor)
        names = {name: name for name in template.texts if name != LABEL or takes == "fields"}
        if takes == "prompt" and "text" in names:
            names.setdefault("prompt", names.pop("text"))
        if not names or ("text" not in names and takes == "text") or _is_named(options):
            names = _choose_as_trained(files, takes, options, trained) | names
        if labeled and LABEL in template.texts:
            names[LABEL] = LABEL
        elif labeled:
            names[LABEL] = _find(files, options.get("label", ()), usual, "--label")
        if IMAGE in names and context.is_root:  # only rank 0 can check the site's policy
            _check_image_access(files, names[IMAGE])
    return RecordMapping(names, template)


def _check_image_access(files: RecordFiles, field: str) -> None:
    access = current_operation().access
    if not access.asks:
        return
    for record in files:
        with suppress(DataError):
            if isinstance(image := record.image(field), Path):
                access.require_data(image)


def _is_named(options: Mapping[str, Any]) -> bool:
    return bool(options.get("text") or options.get("features"))


def _choose_template(
    files: RecordFiles,
    takes: str,
    options: Mapping[str, Any],
    inputs: list[str],
    predictor: Predictor,
) -> RecordTemplate:
    if options.get("template") or _is_named(options):
        return files.check_template(RecordTemplate.parse(options.get("template", ())), inputs)
    if takes == "prompt":  # a whole text of the training data contains its answer
        inputs = ["messages", "prompt"]
    stored = RecordTemplate.parse(predictor.template).select(inputs, files.head)
    if stored and not stored.find_missing(files.head):
        return stored
    known_format = find_record_preset(files.head, files.names)
    has_usual_field = bool({"text", "prompt", "messages"} & set(files.names))
    if stored and not (has_usual_field or known_format):
        return files.check_template(stored, inputs)  # names the missing field
    if stored and predictor.position.rank == 0:
        logger.notice(f"the records lack the fields of the run's template {stored.entries[0]!r}")
    if any(field in files.names for name, field in predictor.fields.items() if name in inputs):
        return _NO_TEMPLATE
    preset = RecordTemplate.parse(known_format).select(inputs, files.head)
    return _NO_TEMPLATE if preset.find_missing(files.head) else preset


def _choose_as_trained(
    files: RecordFiles, takes: str, options: Mapping[str, Any], trained: Mapping[str, str]
) -> dict[str, str]:
    names = {name: field for name, field in trained.items() if has_field(files.head, field)}
    if takes == "prompt":
        names = {name: names[name] for name in ("messages", "prompt") if name in names}
    is_complete = len(names) == len(trained) or takes == "prompt"
    if not (names and is_complete) or _is_named(options):
        names = _choose_inputs(files, takes, options)
    if takes == "text" and "text_pair" in trained.keys() - names.keys() and not _is_named(options):
        raise files.lacks(next(f for f in trained.values() if f not in files.names), "--text")
    return names


def _complete_inputs(trained: Mapping[str, str], present: Sequence[str]) -> dict[str, str]:
    """Add the other input of a pair, which a run omits if its field has the usual name."""
    usual: tuple[str, ...] = ()
    if trained.keys() & {"prompt", "completion"}:
        usual = "prompt", "completion"
    elif "text_pair" in trained or ("text" in trained and "text_pair" in present):
        usual = "text", "text_pair"
    return {name: name for name in usual if name not in trained.values()} | dict(trained)


def choose_numeric_fields(
    files: RecordFiles, argument: str, options: Mapping[str, Any], context: Context
) -> list[str]:
    """Return the columns of a numeric table that form the input of `forward`. Collective.

    Args:
        argument: The name of that input. An argument "batch" takes the fields as a dict.

    Returns:
        The columns of --feature, or all except the id and the label. Nothing for other records.
    """

    def choose() -> list[str]:
        names = [n for n in files.names if n not in files.keys[:1] and n.lower() not in LABEL_NAMES]
        if options.get("features"):
            names = list(_choose_inputs(files, "fields", options))
        if not names:
            return []
        for record in files.head[:_PROBED]:
            with suppress(DataError):
                fields = {name: record.get(name) for name in names}
                read_row(fields)
                field = fields.get(argument, fields[names[0]] if len(names) == 1 else "")
                if isinstance(field, str):  # a typed field is an input of its own
                    what = f"forward gets the columns {', '.join(names)} as float32"
                    logger.notice(f"{what}, without normalization (--feature selects columns)")
                    return names
        return []

    if argument in ("", "batch") or options.get("text") or options.get("template"):
        return []
    return list(context.on_root(choose, f"reading {files.where}", list[str]))


def read_row(fields: Mapping[str, Any]) -> NDArray[np.float32]:
    """Return the numbers in the fields of a record, or raise a `DataError` for another value."""
    row = np.empty(len(fields), np.float32)
    for index, (name, value) in enumerate(fields.items()):
        try:
            row[index] = float(value)
        except (ValueError, TypeError, OverflowError):
            what = f"the field {name!r} must be a number, got {value!r:.60}"
            raise DataError(what, column=name, remedy=CORRECT) from None
    return row


def _choose_inputs(files: RecordFiles, takes: str, options: Mapping[str, Any]) -> dict[str, str]:
    given = [*split_names(options.get("text")), *options.get("features", ())]
    if takes == "fields":
        return {name: _find(files, [name], (), "--feature") for name in given or [IMAGE]}
    if len(given) > (most := 1 if takes == IMAGE else 2):
        what = f"the model takes at most {most} field(s), got {', '.join(given)}"
        raise ConfigError(
            what, option="--text", remedy="name fewer fields, or join them with --template"
        )
    if takes == IMAGE:
        return {IMAGE: _find(files, given, _IMAGE_NAMES, "--feature")}
    if takes == "example" and len(given) == 2:
        pairs = zip(("prompt", "completion"), given, strict=True)
        return {name: _find(files, [field], (), "--text") for name, field in pairs}
    if takes != "text" and given == ["messages"]:
        return {"messages": _find(files, given, (), "--text")}
    if takes != "text" and not given and {"messages", "prompt"} & set(files.names):
        extra = ("completion", "text") if takes == "example" else ()
        return {name: name for name in ("messages", "prompt", *extra)}
    if files.has_images:
        what = "holds images, but the model takes text"
        raise DataError(what, file=files.where, remedy="give a file with a text field")
    others = [n for n in files.text_names if n not in files.keys and n.lower() not in LABEL_NAMES]
    usual = ["text"]
    if len(others) == 1 and others[0].isidentifier() and not _is_category(files, others[0]):
        usual.append(others[0])
    first = _find(files, given[:1], usual, "--text")
    names = {"prompt" if takes == "prompt" else "text": first}
    if takes == "text" and (given[1:] or (not given and "text_pair" in files.names)):
        names["text_pair"] = _find(files, given[1:], ("text_pair",), "--text")
    return names


def _is_category(files: RecordFiles, name: str) -> bool:
    """Return whether a field has single words, while a nested field may hold the real text."""
    records = [record.fields for record in files.head]
    has_words = all(
        re.fullmatch(r"[\w-]{0,30}", str(fields.get(name)), re.ASCII) for fields in records
    )
    nested = (value for fields in records for value in fields.values() if isinstance(value, list))
    return has_words and any(isinstance(item, str | dict) for value in nested for item in value[:1])


def _find(files: RecordFiles, given: Sequence[str], usual: Sequence[str], option: str) -> str:
    """Return the field that the user has named, or else the first field with a usual name."""
    for wanted in given or usual:
        for name in sorted(files.names, key=lambda name: name != wanted):
            if name.lower() == wanted.lower():
                return str(name)
        if given and has_field(files.head, wanted):
            return wanted
    raise files.lacks((given or usual)[0], option)
