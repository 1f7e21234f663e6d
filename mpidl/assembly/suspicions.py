"""Stops a new run on fields that mpidl may have misread, whichever program has stored them."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

import numpy as np

from mpidl.assembly.by_name import describe_value
from mpidl.assembly.fields.survey import read_all
from mpidl.base.files import write_value
from mpidl.base.messages import MessageText, Phrase
from mpidl.comm.context import Context
from mpidl.data.prepare.outliers import HUGE
from mpidl.data.schema.field import has_overflowed
from mpidl.data.schema.manifest import Manifest
from mpidl.data.schema.missing import with_nan
from mpidl.data.schema.plan import OPEN
from mpidl.data.schema.plan_options import write_option
from mpidl.data.schema.sentinels import NO_DATA, describe_suspect, find_sentinels
from mpidl.data.sources.axes import has_declared_axes
from mpidl.data.sources.axis_naming import may_lead_with_channels
from mpidl.data.sources.questions import combine_errors, join_messages
from mpidl.data.storage.reader import Reader
from mpidl.errors import DataError
from mpidl.task import FieldSpec

SETTING = "data.trust_fields"


def find_sentinel_errors(manifest: Manifest, names: Collection[str]) -> Iterator[DataError]:
    """Yield an error for each of these fields that has an unconfirmed sentinel."""
    for name, field in manifest.fields.items():
        if name in names and field.suspect:
            what = describe_suspect(name, field, field.suspect)
            yield _sentinel_error(what, name, field.suspect.value)


def find_overflow_errors(manifest: Manifest, names: Collection[str]) -> Iterator[DataError]:
    """Yield an error for each of these fields whose statistics have overflowed."""
    for name, field in manifest.fields.items():
        largest = max(map(abs, field.extent or (0.0,)))
        if name in names and has_overflowed(field) and largest > HUGE:
            what = f"{name!r} has no statistics, because its largest values overflow them"
            remedy = "scale the field, or omit the diverged samples that 'mpidl init DATASET' names"
            yield DataError(what, column=name, remedy=remedy)


def find_added_sentinels(
    reader: Reader, known: Iterable[FieldSpec], context: Context
) -> Iterator[DataError]:
    """Yield an error for each field in which this rank finds what earlier data show to be no data.

    A file that was read like a dataset or for a model has not been judged by its own values.
    """
    for spec in known:
        field = reader.manifest.fields.get(spec.name)
        if not (field and spec.sentinel_limits and field.sentinel_limits) or field.suspect:
            continue
        lower, upper = field.sentinel_limits
        if len({*map(len, (lower, upper, *spec.sentinel_limits))} - {1}) > 1:
            continue
        is_wider = np.less(lower, spec.sentinel_limits[0]).any()
        if not (is_wider or np.greater(upper, spec.sentinel_limits[1]).any()):
            continue
        for arrays in read_all(reader, [spec.name], context.rank, context.size):
            array = with_nan(arrays[spec.name], field.fill)
            if (bad := find_sentinels(array, spec.sentinel_limits)) is not None:
                what = f"a sample has {describe_value(spec, array, bad)[1]}, which {NO_DATA}"
                yield _sentinel_error(what, spec.name, array[bad][0])
                break


def _sentinel_error(what: str, name: str, value: float) -> DataError:
    option = write_option("--missing-value", name, f"{value:g}")
    repair = f"copy the dataset: mpidl shard DATASET {option} --missing mean --out NEW"
    remedy = MessageText("if it means a missing value, ", Phrase("as_nan", repair))
    return DataError(what, column=name, remedy=remedy)


def find_axis_errors(manifest: Manifest, names: Collection[str]) -> Iterator[DataError]:
    """Yield an error for each of these fields whose unnamed first axis may be its channels."""
    labeled = any(field.role == "label" for field in manifest.fields.values())
    for name, field in manifest.fields.items():
        is_named = field.axis_names or has_declared_axes((manifest.plan or OPEN).array(name))
        if name in names and not is_named and may_lead_with_channels(field, labeled=labeled):
            repair = "name the axes: mpidl index DATASET --channels-first --out NEW"
            yield DataError(
                f"{name!r} has samples of shape {field.shape}, whose last axis would be taken for "
                "the channels",
                column=name,
                remedy=MessageText("if the channels come first, ", Phrase("move_axis", repair)),
            )


def reject_suspicions(errors: list[DataError], where: str, trusted: Collection[str] = ()) -> None:
    """Raise one error for all suspicions about a dataset, with the setting that dismisses them."""
    if errors:
        error = combine_errors(errors)
        names = write_value(list(dict.fromkeys([*trusted, *(each.column for each in errors)])))
        confirm = f"if the data are right as they are, set {SETTING} = {names}"
        remedy = join_messages("\n    ", [error.remedy, confirm])
        raise error.replace(file=where, setting=SETTING, remedy=remedy)
