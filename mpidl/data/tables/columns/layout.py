"""The plan of all columns of a table, and the fields that they become."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from msgspec import structs

from mpidl.data.schema.missing import find_mark
from mpidl.data.schema.plan import ColumnPlan, Role
from mpidl.data.schema.plan_options import write_option
from mpidl.data.sources.labels import doubtful_words
from mpidl.data.sources.source import Roles
from mpidl.data.tables.columns.choice import ColumnRoles
from mpidl.data.tables.columns.encoding import Fields, check_labels, make_slots
from mpidl.data.tables.columns.kinds import (
    MOST,
    Column,
    decide,
    gaps_of,
    is_doubtful_date,
    may_be_days,
)
from mpidl.data.tables.columns.numbers import COMMA, POINT
from mpidl.data.tables.columns.profile import Profile
from mpidl.errors import DataError
from mpidl.messages import MessageText, Option, Phrase

FEATURES = ("number", "word", "class")  # kinds that features can have
_OPTION = re.compile(r"(--[a-z-]+) NAME=([^\s;:)]+)")  # in notes: what a user types


class TableLayout(NamedTuple):
    """What the columns of a table are, and what becomes of them.

    Attributes:
        columns: The plan of each, in the order of the file.
        fields: How fields are made of them.
        key: A column of words that tells samples apart.
        asides: Columns that are no fields but may order series, or tell them apart: how their cells
            become numbers.
        arrays: Columns of lists.
        notes: What is not obvious, for people.
    """

    columns: dict[str, ColumnPlan]
    fields: Fields
    key: str | None
    asides: dict[str, ColumnPlan]
    arrays: tuple[str, ...]
    notes: tuple[str, ...]

    @property
    def class_names(self) -> tuple[str, ...] | None:
        """Of a label of words."""
        labels = self.fields.labels
        return (self.columns[labels[0]].words or None) if len(labels) == 1 else None


class Planner(NamedTuple):
    """Decides what the columns of a table are.

    Attributes:
        names: Names of all columns.
        profiles: Name of a column that was read -> what was counted over its cells.
        roles: What a user or a trained model says.
        comma: How numbers with a comma are written in this table; None: nobody knows.
        units: Column -> the unit of its numbers, where the file says it.
    """

    names: Sequence[str]
    profiles: Mapping[str, Profile]
    choice: ColumnRoles
    roles: Roles
    where: str
    comma: str | None
    units: Mapping[str, str] = {}

    def plan(self, arrays: Sequence[str]) -> TableLayout:
        """The plan of all columns.

        Args:
            arrays: Columns of lists.

        Raises:
            DataError: One cannot be what it should be, or lacks values.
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
            labels = {}  # a trained model needs none
        found = {**labels}
        for name in self.names:
            if name not in found:
                found[name] = self._decide(name, arrays)
        found = {name: found[name] for name in self.names}
        features = self._features(found, labels)
        scalars = [name for name in features if name not in arrays]
        for name in scalars:
            self._check_feature(name, found[name])
        for name in features:
            taken = (name == "features" and scalars) or (name == "label" and labels)
            if name in arrays and taken:
                raise DataError(
                    f"the column {name!r} of lists has the name of the field of other columns",
                    file=self.where,
                    column=name,
                    remedy="rename it",
                )
        return self._layout(found, tuple(labels), features, tuple(arrays))

    def _decide(self, name: str, arrays: Sequence[str] = ()) -> ColumnPlan:
        said = self.choice.of(name)
        if name in arrays:
            return ColumnPlan(said.kind or "number", why="it holds lists")
        if name not in self.profiles:
            why = "as requested" if said.kind == "drop" else "the model does not need it"
            return ColumnPlan(said.kind or "drop", why=why)
        named = name in self.choice.features
        is_label = name in self.choice.labels
        profile, comma = self.profiles[name], self.comma
        if name in self.choice.learned and not profile.cells and self.roles.missing:
            return structs.replace(said, kind=said.kind or "number", why="it has no values")
        plan = decide(Column(name, profile, said, is_label, named, self.where, comma))
        unit = plan.unit or (self.units.get(name) if plan.kind == "number" else None)
        return structs.replace(plan, unit=unit)

    def _features(
        self, columns: Mapping[str, ColumnPlan], labels: Mapping[str, ColumnPlan]
    ) -> tuple[str, ...]:
        """The feature columns: those that are named, or all that can be."""
        if self.choice.features:
            return self.choice.features
        found = tuple(
            name
            for name, plan in columns.items()
            if name not in labels
            and plan.kind in FEATURES
            and self.choice.of(name).role not in ("other", "label")
        )
        if not found and not (labels and self.roles.plan.series):  # whose past is the feature
            raise DataError(
                "has no other column that can be a feature" if labels else "has no features",
                file=self.where,
                remedy="add columns with numbers, or say what a column is, as in --read NAME=word",
            )
        return found

    def _check_feature(self, name: str, plan: ColumnPlan) -> None:
        """Refuse a feature that is none, or that lacks values where it must not."""
        if plan.kind not in FEATURES:
            raise DataError(
                f"the column {name!r} is not a number, as {plan.why}",
                file=self.where,
                column=name,
                remedy="leave it out, or say what it is, as in "
                f"{write_option('--read', name, 'word')}",
            )
        profile = self.profiles[name]
        if gaps_of(profile, plan) and not self.roles.missing:
            place, text = profile.first["gap"]
            shown = f" ({text!r})" if text else ""
            remedy = MessageText(
                Phrase("shard", "shard"),
                " with ",
                Option("--missing", "mean"),
                ", fill the gap, or leave out that row or column",
            )
            if text and plan.kind == "word" and name not in self.choice.learned:
                known = write_option("--read", name, "class")
                remedy += f"; if {text!r} is a word as others are: {known}"
            raise DataError(
                f"{place} has no value{shown} in column {name!r}",
                file=self.where,
                column=name,
                remedy=remedy,
            )

    def _check_label(self, name: str, plan: ColumnPlan) -> None:
        """Refuse a label that lacks values, but for amounts where they may be missing."""
        profile = self.profiles[name]
        amounts = plan.kind == "number"
        gaps = gaps_of(profile, plan)
        if plan.kind not in FEATURES:
            raise DataError(
                f"the label column {name!r} cannot be a label: {plan.why}",
                file=self.where,
                column=name,
                option="--label",
                remedy=MessageText("name another column with ", Option("--label")),
            )
        if not gaps or (amounts and self.roles.missing):
            return
        place, text = profile.first["gap"]
        shown = f" ({text!r})" if text else ""
        remedy = "fill the gap, or leave out that line"
        if amounts:
            remedy = MessageText(
                Phrase("shard", "shard"), " with ", Option("--missing", "mean"), f", {remedy}"
            )
        elif self.roles.missing:
            remedy += "; only real numbers may be missing, and whole ones are classes"
        what = f"{place} has no label{shown} in column {name!r}"
        raise DataError(what, file=self.where, column=name, remedy=remedy)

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
        number = next((name for name in ids[:1] if _is_counted(self.profiles[name])), None)
        fields = Fields(
            slots,
            tuple(name for name in features if name in arrays),
            labels,
            self._real(columns, [name for name in labels if name not in arrays]),
            number,
        )
        used: dict[str, Role] = {**dict.fromkeys(features, "feature")}
        used |= dict.fromkeys(labels, "label")
        planned = {
            name: structs.replace(plan, role=used.get(name, "other"))
            for name, plan in columns.items()
        }
        key = next(iter(ids), None) if number is None else None
        notes = tuple(self._notes(planned))
        return TableLayout(planned, fields, key, self._asides(planned, fields.names), arrays, notes)

    def _asides(
        self, columns: Mapping[str, ColumnPlan], taken: Sequence[str]
    ) -> dict[str, ColumnPlan]:
        """See `TableLayout.asides`: dates, and what a user or a model names for series."""
        series = self.roles.plan.series
        named = () if series is None else (*series.by, *series.order)
        found = {}
        for name, profile in self.profiles.items():
            plan = columns[name]
            if name in taken or not (plan.kind == "date" or name in named):
                continue
            if plan.kind != "date" and profile.words:
                plan = ColumnPlan("word", words=tuple(sorted(profile.texts)))
            elif plan.kind != "date":
                plan = ColumnPlan("number", form=plan.form)
            found[name] = plan
        return found

    def _real(self, columns: Mapping[str, ColumnPlan], labels: Sequence[str]) -> Any:
        """The dtype of labels that are amounts; None: they are classes."""
        amounts = [name for name in labels if columns[name].kind == "number"]
        if not amounts:
            return None
        whole = all(self.profiles[name].whole for name in amounts)
        return np.dtype(np.float64 if whole else np.float32)

    def _notes(self, columns: Mapping[str, ColumnPlan]) -> list[str]:
        """What is not obvious of the columns; what is true of several is said once."""
        found: dict[str, list[str]] = {}
        for name, plan in columns.items():
            if name in self.profiles and (text := self._note(name, plan)):
                found.setdefault(text, []).append(name)
        return [_say(names, text) for text, names in found.items()]

    def _note(self, name: str, plan: ColumnPlan) -> str:
        """What is not obvious of a column."""
        profile, known = self.profiles[name], self.choice.of(name)
        if name in self.choice.learned:
            new = sorted(set(profile.texts) - set(plan.words))
            if plan.kind != "word" or not new:
                return ""
            return (
                f"the model does not know some words, such as {new[0]!r}: they count as none of "
                "those that it knows"
            )
        if plan.kind == "date" and is_doubtful_date(plan, profile) and not known.form:
            first = "month" if "%m/%d" in (plan.form or "") else "day"
            other = {"month": "day", "day": "month"}[first]
            return (
                f"left out, as its cells are dates such as {profile.first['date'][1]!r}, with the "
                f"{first} first (--read NAME={other}: with the {other})"
            )
        if plan.role == "other" and known.kind is None and not self.choice.features:
            word = _feature_word(profile)
            more = f"; to train on it, add --read NAME={word}" if word else ""
            return f"left out, as {plan.why}{more}"
        if plan.kind == "word" and plan.role == "feature":
            alike = doubtful_words(plan.words, "words")
            more = f"; {alike[0]}" if alike else ""
            several = f"{len(plan.words)} words, each" if len(plan.words) > 1 else "one word,"
            return f"{several} a feature of 0 and 1{more}"
        amounts = plan.role == "label" and plan.kind == "number" and known.kind is None
        if amounts and profile.whole and profile.plain:
            return f"amounts, as {plan.why}; for classes add --read NAME=class"
        return _numbers_note(plan, profile, told=known.kind is not None)


def _numbers_note(plan: ColumnPlan, profile: Profile, *, told: bool) -> str:
    """What is not obvious of numbers; `told`: a user has said what they are."""
    if plan.form == COMMA:
        return "numbers have decimal commas: 1,5 is 1.5"
    if plan.kind == "number" and (plan.form or plan.unit) and "written" in profile.first:
        return f"numbers are written as {profile.first['written'][1]!r}"
    if plan.kind == "number" and not told and may_be_days(profile):
        return (
            "taken as amounts; where they are days as Excel counts them (45000 is 2023-03-15), "
            "add --read NAME=date"
        )
    mark = find_mark(profile.marks, profile.low, profile.high)
    if mark and plan.kind == "number" and not plan.missing and not told:
        return (
            f"{mark[0]:g} is far from all other numbers; if it stands for no value, add "
            f"--missing-value NAME={mark[0]:g}"
        )
    return ""


def _feature_word(profile: Profile) -> str:
    """The word of --read that makes features of a column; "" if none does."""
    if not profile.cells or profile.dates == profile.cells:
        return ""
    if profile.plain + profile.written == profile.cells:
        return "number"
    return "word" if len(profile.texts) <= MOST else ""


def _say(names: Sequence[str], text: str) -> str:
    """A note on some columns; NAME in it stands for the only one."""
    if len(names) == 1:
        text = _OPTION.sub(lambda found: write_option(found[1], names[0], found[2]), text)
        return f"column {names[0]!r}: {text}"
    more = f" and {len(names) - 10} more" if len(names) > 10 else ""
    return f"columns {', '.join(map(repr, names[:10]))}{more}: {text}"


def _is_counted(profile: Profile) -> bool:
    """Whether ids are whole numbers."""
    whole = profile.whole and not profile.missing and profile.plain == profile.cells
    return whole and profile.low > -(2.0**63) and profile.high < 2.0**63


def find_comma(profiles: Mapping[str, Profile], separator: str) -> str | None:
    """What a comma is in numbers such as 1,234; None: nobody knows.

    Args:
        profiles: Name of each column -> what was counted over its cells.
        separator: Between columns.
    """
    commas = any(one.points.get("comma") for one in profiles.values())
    points = any(
        one.points.get("point") or one.pointed or not (one.whole or one.grouped)
        for one in profiles.values()
    )
    if commas != points:
        return COMMA if commas else (None if separator == ";" else POINT)
    return POINT if separator == "," else None
