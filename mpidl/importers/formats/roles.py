"""Applies the roles and types that the options give to the arrays of a source."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import replace
from typing import Any

from msgspec import structs
from numpy.typing import NDArray

from mpidl.base.messages import MessageText, Option
from mpidl.data.schema.categories import ANY_CASE, EXACT_CASE
from mpidl.data.schema.plan import OPEN, ArrayPlan, ReadingPlan, Role, SeriesPlan
from mpidl.data.sources.axes import has_declared_axes
from mpidl.data.sources.layout.places import PLACE_NAMES
from mpidl.data.sources.questions import STACKING, or_opener
from mpidl.data.sources.selection import without_fields
from mpidl.data.sources.source import (
    LABEL_NAMES,
    Roles,
    Source,
    UnknownName,
    read_keys,
    read_values,
)
from mpidl.errors import DataError, nearest
from mpidl.importers.common.array_files import plain_field
from mpidl.importers.common.labels import (
    number_words,
    plain_labels,
    without_missing,
)
from mpidl.importers.common.series.named_steps import NAME_CLOCK, has_named_steps
from mpidl.importers.common.series.order import CLOCKS


def check_roles(roles: Roles, where: str) -> None:
    """Reject a name in both roles, except in a time series, where its past is the feature."""
    is_one_file = roles.plan.series is None and not roles.label_files
    if is_one_file and (both := set(roles.labels) & set(roles.features)):
        raise DataError(
            f"{sorted(both)[0]!r} is both a feature and a label",
            file=where,
            column=sorted(both)[0],
            remedy=MessageText(
                "give it only one role: name it with ",
                Option("--feature"),
                " or with ",
                Option("--label"),
            ),
        )


def with_field_names(roles: Roles, source: Source) -> Roles:
    """Replace the paths and patterns in the options by the names of their fields."""
    names = source.aliases
    if not names:
        return roles
    arrays = {names[given]: plan for given, plan in roles.plan.arrays.items() if given in names}
    others = {given: plan for given, plan in roles.plan.arrays.items() if given not in names}
    return replace(
        roles,
        features=tuple(names[name] for name in roles.features if name not in roles.labels),
        labels=tuple(names[name] for name in roles.labels),
        plan=structs.replace(roles.plan, arrays=others).with_words(ReadingPlan(arrays=arrays)),
    )


def with_user_plan(source: Source, specified: ReadingPlan) -> Source:
    """Record the series, ids and omitted members in the plan of arrays, also for later files."""
    series = specified.series
    if series is not None and series.why:  # inferred from the training data
        by = tuple(name for name in series.by if name in PLACE_NAMES)
        keeps_order = by == series.by and _has_trained_clock(source, series)
        keeps_order = keeps_order or (series.order == (NAME_CLOCK,) and has_named_steps(source))
        if specified.opener and all(
            _has_column(source, n) for n in {*series.by, *series.order} - {*by}
        ):
            by, keeps_order = series.by, True  # the function gives new files the same variables
        series = SeriesPlan(by, series.order if keeps_order else ())
    if series is not None:
        source = _without_dropped_times(source, specified)
    kinds = ("id", "number", "drop") if source.aliases or series else ("id", "number")
    arrays = {
        name: ArrayPlan(kind=a.kind) for name, a in specified.arrays.items() if a.kind in kinds
    }
    series = series and SeriesPlan(series.by, series.order)
    plan = ReadingPlan(
        arrays=arrays, series=series, names=specified.names if source.aliases else {}
    )
    return replace(source, plan=(source.plan or OPEN).with_words(plan))


def _has_trained_clock(source: Source, trained: SeriesPlan) -> bool:
    """Return whether files have the variable that has replaced the time coordinate in training."""
    series = (source.plan or OPEN).series
    if not (series and series.order and source.places and source.places.times):
        return False
    # The reason names the dimension, so a renamed dimension is not taken for such a variable.
    if series.why != trained.why or len(trained.order) != 1 or series.order == trained.order:
        return False
    try:
        source.places.times(trained.order[0])
    except (KeyError, DataError):
        return False
    return True


def _without_dropped_times(source: Source, specified: ReadingPlan) -> Source:
    """Keep the rows in file order if the user has dropped the time coordinate."""
    plan = source.plan or OPEN
    series = plan.series or SeriesPlan()
    dropped = {name for name in (*series.order, *CLOCKS) if specified.array(name).kind == "drop"}
    if not dropped or source.values is None:
        return source

    def values(name: str) -> NDArray[Any]:
        if name in dropped:
            raise KeyError(name)
        return read_values(source, name)

    series = SeriesPlan(series.by) if dropped & {*series.order} else series
    return replace(source, values=values, plan=structs.replace(plan, series=series))


def with_named_roles(source: Source, roles: Roles, where: str) -> Source:
    """Return the source with the user's choice of features and labels, minus dropped fields."""
    source = without_fields(
        source, {n for n, array in roles.plan.arrays.items() if array.kind == "drop"}
    )
    source = _with_named(source, roles, where)
    assigned: dict[str, Role] = dict.fromkeys(user_roles(roles.plan, "feature"), "feature")
    assigned |= dict.fromkeys(user_roles(roles.plan, "other"), "other")
    ids = (name for name, array in roles.plan.arrays.items() if array.kind == "id")
    assigned |= {name: "other" for name in ids if name not in (*roles.features, *roles.labels)}
    return source.with_metadata({name: {"role": role} for name, role in assigned.items()})


def apply_roles(source: Source, roles: Roles, where: str) -> Source:
    """Apply the user's choice of features and labels, and convert string labels to classes."""
    source = with_named_roles(source, roles, where)
    if not roles.in_place:  # there, each field has them as its fill values
        source = without_missing(source, roles.plan)
    source = _with_missing_values(source, roles.plan)
    amounts = roles.training.label_kind == "number"
    label_plan = roles.plan.with_words(ReadingPlan(labels="number")) if amounts else roles.plan
    source = plain_labels(
        source, label_plan, where, trained=bool(roles.known), in_place=roles.in_place
    )
    try:
        return number_words(source, where, roles)
    except DataError:
        if roles.labels or not roles.known:  # a trained model needs no labels
            raise
        return source


def _with_missing_values(source: Source, specified: ReadingPlan) -> Source:
    """Record `--missing-value` in the source, so that it also applies to files read later."""
    arrays = {name: ArrayPlan(missing=array.missing) for name, array in specified.arrays.items()}
    arrays = {name: array for name, array in arrays.items() if array.missing}
    if not arrays and not specified.missing:
        return source
    plan = (source.plan or OPEN).with_words(ReadingPlan(arrays=arrays, missing=specified.missing))
    return replace(source, plan=plan)


def _with_named(source: Source, roles: Roles, where: str) -> Source:
    """Give the named fields their roles. If features are named, no other field is a feature."""
    has_label = source.label is not None  # the importer has handled the first label
    named: dict[str, Role] = dict.fromkeys(roles.features, "feature")
    named |= dict.fromkeys(roles.labels[1:] if has_label else roles.labels, "label")
    if not named:
        return source
    named = {_require_field(name, source.fields, role, where): role for name, role in named.items()}
    # The labels come first: a field such as "y" turns into a feature once another is the label.
    source = source.with_metadata({name: {"role": role} for name, role in named.items()})
    if not roles.features:
        return source
    # A stored dataset or model may have such an input although its --feature does not name it.
    trained = {*roles.known, *(roles.plan.files.shapes if roles.plan.files else ())}
    unnamed = [
        name
        for name, field in source.fields.items()
        if field.role == "feature" and "role" not in source.metadata.get(name, {})
        if not (name.lower() in LABEL_NAMES and name in trained)
    ]
    return source.with_metadata({name: {"role": "other"} for name in unnamed})


def _require_field(name: str, fields: Collection[str], role: Role, where: str) -> str:
    """Return the field for a name or HDF5 path; raise a `DataError` if there is none."""
    if field := find_field(name, fields):
        return field
    raise DataError(
        f"has no field {name!r}, only {', '.join(sorted(fields))}",
        file=where,
        column=name,
        option=f"--{role}",
        remedy=or_opener(f"name one of these with --{role}", "compute it"),
    )


def find_field(name: str, fields: Collection[str]) -> str | None:
    """Return the field for a name or HDF5 path, or None."""
    path = name.strip("/")
    usual = (name, path.replace("/", "."), path.rpartition("/")[2], plain_field(name))
    return next((known for known in usual if known in fields), None)


def check_plan_applies(source: Source, roles: Roles, where: str) -> Source:
    """Check that the user's options apply to arrays of the source, and note those without effect.

    Raises:
        DataError: An option names an unknown array, or --axes fits no array.
    """
    specified = roles.plan
    plan = source.plan or OPEN
    counts = {len(array.axes) for array in plan.arrays.values()}
    counts |= {count - 1 for count in counts if source.separate}  # files have no sample axis
    if source.aliases and any(has_declared_axes(array) for array in plan.arrays.values()):
        counts |= {count - added for count in counts for added in (1, 2)}  # samples and members
    if specified.axes and len(specified.axes) not in counts:
        actual = (
            f"arrays have {', '.join(map(str, sorted(counts)))}"
            if counts
            else "there are no arrays"
        )
        raise DataError(
            f"--axes names {len(specified.axes)} axes, but {actual}",
            file=where,
            option="--axes",
            remedy=or_opener(
                "name every axis in file order, including the sample or time axis",
                "reshape the arrays",
            ),
        )
    named = (name for name, array in specified.arrays.items() if array.kind != "drop")
    if plan.columns:
        named = (name for name in specified.arrays if roles.is_side and name not in plan.columns)
    unknown = [name for name in named if not find_field(name, source.fields)]
    if specified.series and not plan.columns:
        grids = (known["joined"].first for known in source.metadata.values() if "joined" in known)
        dimensions = {NAME_CLOCK, *(name for grid in grids for name in grid.names)}
        keys = *specified.series.by, *specified.series.order
        unknown += [name for name in keys if name not in dimensions]
    if not roles.is_trained:  # a stored plan may name arrays that these files lack
        source = source.with_notes(UnknownName(n) for n in unknown if not _has_column(source, n))
    if not roles.is_side:
        reject_unknown_names(source, where)
    if plan.columns:
        return source
    notes = []
    for name in specified.arrays.keys() & source.fields.keys():
        kind = specified.array(name).kind
        is_of_labels = kind in ("class", "word") and source.fields[name].role != "label"
        if is_of_labels or kind in ("date", "text"):
            which = " that is not a label" * is_of_labels
            notes.append(f"--read {name}={kind} has no effect on an array{which}")
    given = [specified.axes, *(array.axes for array in specified.arrays.values() if not array.why)]
    if not roles.is_trained and any(axes.count("sample") > 1 for axes in given):
        raise DataError(
            "--axes must name one sample axis, but names several",
            file=where,
            option="--axes",
            remedy=or_opener("call the axes within a sample 'other' or 'channel'", *STACKING),
        )
    if not source.aliases:
        notes += ["--rename has no effect: it applies to tables"] * bool(specified.names)
        forms = {column.form for column in specified.columns.values()}
        has_form = bool(forms - {None, ANY_CASE, EXACT_CASE})
        notes += ["formats of dates and numbers have no effect: they apply to tables"] * has_form
    if notes and not (roles.is_side or roles.is_trained):  # else they may concern other files
        raise DataError(min(notes), file=where, remedy="omit that option")
    return source.with_notes(() if roles.is_side else sorted(notes))


def reject_unknown_names(source: Source, where: str) -> None:
    """Raise a `DataError` if the notes of a source have an `UnknownName`."""
    for name in (str(note) for note in source.notes if isinstance(note, UnknownName)):
        names = sorted({*source.fields, *(source.plan or OPEN).columns})
        raise DataError(
            f"has no array {name!r}, which --read, --axes or --missing-value refers to",
            file=where,
            column=name,
            remedy=f"{nearest(name, names)}; or omit that option",
        )


def note_absent_drops(roles: Roles, has_array: Callable[[str], object]) -> list[str]:
    """Return an `UnknownName` for each `--read NAME=drop` that names no array of an input."""
    if roles.is_trained:  # new files may lack what training has dropped
        return []
    dropped = (name for name, array in roles.plan.arrays.items() if array.kind == "drop")
    return [UnknownName(name) for name in dropped if not has_array(name)]


def with_absent_drops(source: Source, roles: Roles) -> Source:
    """Add the notes of `note_absent_drops` to a source that still has the dropped fields."""
    return source.with_notes(note_absent_drops(roles, source.fields.__contains__))


def _has_column(source: Source, name: str) -> bool:
    with suppress(KeyError):
        return len(read_keys(source, name)) > 0
    return False


def user_roles(plan: ReadingPlan, role: Role) -> list[str]:
    """Return the names of the arrays that the user has marked as `role`, such as "label".

    Roles that are stored with a trained model do not count.
    """
    return [name for name, array in plan.arrays.items() if array.role == role and not array.why]
