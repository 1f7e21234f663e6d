"""Decides the type and role of each table column, and the field that it belongs to."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import NamedTuple

import numpy as np
from msgspec import structs

from mpidl.data.schema.plan import ColumnPlan, Role
from mpidl.data.schema.plan_options import write_option
from mpidl.data.sources.labels import doubtful_words
from mpidl.data.sources.source import Roles
from mpidl.data.tables.columns.choice import ColumnRoles
from mpidl.data.tables.columns.encoding import Fields, check_labels, make_slots
from mpidl.data.tables.columns.kinds import (
    FEW,
    MOST,
    Column,
    DecimalMarks,
    decide,
    gaps_of,
    may_be_days,
)
from mpidl.data.tables.columns.profile import COMMA, Profile
from mpidl.data.tables.source import cell_error
from mpidl.errors import DataError
from mpidl.messages import MessageText, Option, Phrase

FEATURES = ("number", "word", "class")  # kinds that features can have
_CLASSES = re.compile(r"(?i)class|label|categor|cluster|code|species|(type|[ _-]id|^id)$")
_TARGET = re.compile(r"(?i)y|targets?|column\d+")  # names that fit classes and measurements
_IMPUTE = MessageText(Phrase("shard", "shard"), " with ", Option("--missing", "mean"))
_doubtful_words = lru_cache(256)(doubtful_words)  # columns often have the same categories
_OPTION = re.compile(r"(--[a-z-]+) NAME=([^\s;:)]+)")  # option placeholders in notes


class TableLayout(NamedTuple):
    """The types of a table's columns and their mapping to fields.

    Attributes:
        columns: The plan of each column, in file order.
        key: The column that identifies samples.
        dates: The date columns, if the table holds time series.
        arrays: The list columns.
        notes: Notes for the user on decisions that are not obvious.
    """

    columns: dict[str, ColumnPlan]
    fields: Fields
    key: str | None
    dates: tuple[str, ...]
    arrays: tuple[str, ...]
    notes: tuple[str, ...]

    @property
    def class_names(self) -> tuple[str, ...] | None:
        """Return the class names of a single string label, or None."""
        labels = self.fields.labels
        return (self.columns[labels[0]].words or None) if len(labels) == 1 else None


class Planner(NamedTuple):
    """Infers the types and roles of a table's columns.

    Attributes:
        profiles: Cell statistics of each column that was read.
        marks: The table's decimal marks.
        units: The unit of each column for which the file states one.
    """

    names: Sequence[str]
    profiles: Mapping[str, Profile]
    choice: ColumnRoles
    roles: Roles
    where: str
    marks: DecimalMarks
    units: Mapping[str, str] = {}

    def plan(self, arrays: Sequence[str]) -> TableLayout:
        """Return the layout of the table, whose list columns are `arrays`.

        Raises:
            DataError: A column does not fit its role, or has missing values that are not allowed.
        """
        try:
            labels = {name: self._decide(name, arrays) for name in self.choice.labels}
            for name, plan in labels.items():
                if name not in arrays:
                    self._check_label(name, plan)
            check_labels(labels, arrays, self.where)
        except DataError:
            if not self.choice.optional:
                raise
            labels = {}  # prediction needs no labels
        plans = {name: labels.get(name) or self._decide(name, arrays) for name in self.names}
        features = self._features(plans, labels)
        scalars = [name for name in features if name not in arrays]
        for name in scalars:
            self._check_feature(name, plans[name])
        for name in features:
            taken = (name == "features" and scalars) or (name == "label" and labels)
            if name in arrays and taken:
                raise DataError(
                    f"a column of lists cannot be called {name!r}: the name is reserved for the "
                    "field that combines the scalar columns",
                    file=self.where,
                    column=name,
                    remedy="rename it",
                )
        return self._layout(plans, tuple(labels), features, tuple(arrays))

    def _decide(self, name: str, arrays: Sequence[str] = ()) -> ColumnPlan:
        said = self.choice.of(name)
        if name in arrays:
            return ColumnPlan(said.kind or "number", why="it holds lists")
        if name not in self.profiles:
            why = "as requested" if said.kind == "drop" else "the model does not need it"
            return ColumnPlan(said.kind or "drop", why=why)
        named = name in self.choice.features
        is_label = name in self.choice.labels
        profile = self.profiles[name]
        if name in self.choice.learned and not profile.cells and self.roles.missing:
            return structs.replace(said, kind=said.kind or "number", why="it has no values")
        series = self.roles.plan.series
        is_time = series is not None and name in series.order
        if is_time and profile.stamps and profile.plain == profile.cells:
            said = structs.replace(said, kind=said.kind or "date")
        try:
            plan = decide(Column(name, profile, said, is_label, named, self.where, self.marks))
        except DataError:
            is_unused = said.role == "other" or (self.choice.features and not named)
            if not is_unused or is_label or name in self.choice.series:
                raise
            plan = ColumnPlan("drop", why="it is not needed, and its type is ambiguous")
        if is_time and plan.kind != "date" and profile.words:  # strings do not sort by time
            raise not_a_time(profile.first["word"], name, self.where)
        count, is_guess = len(profile.values), is_label and not (said.kind or plan.words)
        is_many = count > FEW if series else count > MOST and not _TARGET.fullmatch(name)
        if is_guess and plan.kind == "class" and is_many and not _CLASSES.search(name):
            plan = structs.replace(plan, kind="number", why=f"it has {count:,} different integers")
        unit = plan.unit or (self.units.get(name) if plan.kind == "number" else None)
        return structs.replace(plan, unit=unit) if unit else plan

    def _features(
        self, columns: Mapping[str, ColumnPlan], labels: Mapping[str, ColumnPlan]
    ) -> tuple[str, ...]:
        """Return the named feature columns, or else all suitable columns."""
        if self.choice.features:
            return tuple(self.choice.features)
        features = tuple(
            name
            for name, plan in columns.items()
            if name not in labels
            and plan.kind in FEATURES
            and self.choice.of(name).role not in ("other", "label")
        )
        if not features and not (labels and self.roles.plan.series):  # past labels are features
            raise DataError(
                "has no other column that can be a feature" if labels else "has no features",
                file=self.where,
                remedy="add columns with numbers, or specify a column's type, as in --read "
                "NAME=word; for free text in Parquet, Arrow or JSONL files, add --text NAME",
            )
        return features

    def _check_feature(self, name: str, plan: ColumnPlan) -> None:
        """Reject a feature of an unusable type, or with missing values that are not allowed."""
        if plan.kind not in FEATURES:
            raise DataError(
                f"the column {name!r} is not a number, because {plan.why}",
                file=self.where,
                column=name,
                remedy="drop it, or specify its type, as in "
                f"{write_option('--read', name, 'word')}",
            )
        if gaps_of(self.profiles[name], plan) and not self.roles.missing:
            text = self.profiles[name].first["gap"][1]
            remedy = _IMPUTE + ", fill the gap, or remove that row or column"
            if text and plan.kind == "word" and name not in self.choice.learned:
                remedy += (
                    f"; if {text!r} is a category, add {write_option('--read', name, 'class')}"
                )
            raise self._gap_error(name, "value", remedy)

    def _check_label(self, name: str, plan: ColumnPlan) -> None:
        """Reject missing labels, unless the label is continuous and missing values are allowed."""
        profile = self.profiles[name]
        continuous = plan.kind == "number"
        if plan.kind not in FEATURES:
            raise DataError(
                f"the label column {name!r} cannot be a label: {plan.why}",
                file=self.where,
                column=name,
                option="--label",
                remedy=MessageText("name another column with ", Option("--label")),
            )
        if not gaps_of(profile, plan) or (continuous and self.roles.missing):
            return
        remedy = "fill the gap, or remove that line"
        if continuous:
            remedy = _IMPUTE + f", {remedy}"
        elif not plan.words:
            number = write_option("--read", name, "number")
            remedy += f"; if these are measurements and not classes, add {number} or --real-labels"
        if profile.first["gap"][0].startswith("line"):
            remedy += "; skip lines that hold no data with --header-row, --skip-rows, --skip-footer"
        raise self._gap_error(name, "label", remedy)

    def _gap_error(self, name: str, what: str, remedy: str) -> DataError:
        """Return the error for the first missing cell of a column."""
        place, text = self.profiles[name].first["gap"]
        what = f"{place} has no {what}{f' ({text!r})' if text else ''} in column {name!r}"
        return DataError(what, file=self.where, column=name, remedy=remedy)

    def _layout(
        self,
        columns: dict[str, ColumnPlan],
        labels: tuple[str, ...],
        features: Sequence[str],
        arrays: tuple[str, ...],
    ) -> TableLayout:
        slots = make_slots(columns, [name for name in features if name not in arrays])
        ids = [
            name for name, plan in columns.items() if plan.kind == "id" and name in self.profiles
        ]
        number = next((name for name in ids[:1] if _has_integer_ids(self.profiles[name])), None)
        real = [name for name in labels if name not in arrays and columns[name].kind == "number"]
        dtype = np.float64 if all(self.profiles[name].whole for name in real) else np.float32
        lists = tuple(name for name in features if name in arrays)
        fields = Fields(slots, lists, labels, np.dtype(dtype) if real else None, number)
        used: dict[str, Role] = dict.fromkeys(features, "feature")
        used |= dict.fromkeys(labels, "label")
        planned = {
            name: structs.replace(plan, role=used.get(name, "other"))
            for name, plan in columns.items()
        }
        dates = [name for name in self.profiles if columns[name].kind == "date"]
        dates = [] if self.roles.plan.series is None else dates
        key, notes = next(iter(ids), None), tuple(self._notes(planned))
        return TableLayout(planned, fields, key, tuple(dates), arrays, notes)

    def _notes(self, columns: Mapping[str, ColumnPlan]) -> list[str]:
        """Return the notes on all columns, combining columns that have the same note."""
        names_by_note: dict[str, list[str]] = {}
        for name, plan in columns.items():
            if name in self.profiles and (text := self._note(name, plan)):
                names_by_note.setdefault(text, []).append(name)
        return [_format_note(names, text) for text, names in names_by_note.items()]

    def _note(self, name: str, plan: ColumnPlan) -> str:
        """Return a note that explains a non-obvious decision about a column, or ""."""
        profile, known = self.profiles[name], self.choice.of(name)
        if name in self.choice.learned:
            new = sorted(set(profile.strings) - set(plan.words))
            if plan.kind != "word" or not new:
                return ""
            return (
                f"the model does not know some categories, such as {new[0]!r}: they are encoded "
                "as all zeros"
            )
        if plan.role == "other" and known.kind is None and not self.choice.features:
            word = _feature_word(profile)
            more = f"; to train on it, add --read NAME={word}" if word else ""
            return f"ignored, as {plan.why}{more}"
        if plan.kind == "word" and plan.role == "feature":
            doubts = _doubtful_words(plan.words, "categories")
            more = f"; {doubts[0]}" if doubts else ""
            if gaps := sorted(text for text in profile.gaps if text and text not in plan.words):
                more += f"; {gaps[0]!r} is a missing value (--read NAME=class: a category)"
            count = f"{len(plan.words)} categories" if len(plan.words) > 1 else "1 category"
            return f"{count}, one-hot encoded{more}"
        is_guess = plan.role == "label" and known.kind is None
        most = FEW if self.roles.plan.series is None else 2
        if is_guess and plan.kind == "class" and not plan.words and len(profile.values) > most:
            return f"{len(profile.values):,} classes; if these are measurements, add --real-labels"
        amounts = is_guess and plan.kind == "number"
        if amounts and profile.whole and profile.plain:
            return f"a continuous target, as {plan.why}; for classes add --read NAME=class"
        return _numbers_note(name, plan, profile, told=known.kind is not None)


def not_a_time(cell: tuple[str, str], name: str, where: str) -> DataError:
    """Return the error for a cell of a time column that cannot be parsed."""
    example = write_option("--time-format", name, "%d.%m.%Y %H:%M")
    remedy = f"correct that cell, or specify the column's format, as in {example}"
    return cell_error(cell, name, where, "which is not a valid date or time", remedy)


def _numbers_note(name: str, plan: ColumnPlan, profile: Profile, *, told: bool) -> str:
    """Return a note on a numeric column, or ""; `told` means that the user set its type."""
    if plan.form == COMMA:
        return "numbers have decimal commas: 1,5 is 1.5"
    if plan.kind == "number" and (plan.form or plan.unit) and "written" in profile.first:
        return f"numbers are written as {profile.first['written'][1]!r}"
    if plan.kind == "number" and not told and may_be_days(name, profile):
        return (
            "read as numbers; if they are Excel dates (45000 is 2023-03-15), add --read NAME=date"
        )
    mark = profile.sentinel
    if mark and plan.kind == "number" and not plan.missing and not told:
        return (
            f"{mark[0]:g} is far from all other numbers; if it means a missing value, add "
            f"--missing-value NAME={mark[0]:g}"
        )
    return ""


def _feature_word(profile: Profile) -> str:
    """Return the --read keyword that would make a column a feature, or ""."""
    if not profile.cells or profile.dates == profile.cells:
        return ""
    if profile.plain + profile.written == profile.cells:
        return "number"
    return "word" if len(profile.strings) <= MOST else ""


def _format_note(names: Sequence[str], text: str) -> str:
    """Prefix a note with its column names. For one column, also replace the placeholder NAME."""
    if len(names) == 1:
        text = _OPTION.sub(lambda match: write_option(match[1], names[0], match[2]), text)
        return f"column {names[0]!r}: {text}"
    more = f" and {len(names) - 10} more" if len(names) > 10 else ""
    return f"columns {', '.join(map(repr, names[:10]))}{more}: {text}"


def _has_integer_ids(profile: Profile) -> bool:
    whole = profile.whole and not profile.missing and profile.plain == profile.cells
    return whole and profile.low > -(2.0**63) and profile.high < 2.0**63
