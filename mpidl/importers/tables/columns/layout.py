"""Decides the type and role of each table column, and the field that it belongs to.

Labels are decided first, because any other column may be a feature. A column whose cells matter
passes four stages, each of which needs the result of the previous one:

1. Its use as a time or as a key may imply a kind, which then counts as specified.
2. `kinds.decide` infers the kind from the cells, or checks the specified kind against them.
3. A kind that was only inferred is revised with what the cells cannot show, such as `--series`.
4. A column that has ended as numbers gets its precision and its unit.

For example, take the header `id,month,soil,label` and rows such as `7,202401,clay,1`. In stage 2,
`month` becomes a date, and stage 3 makes it a number, because the table is no time series. The
field "features" gets `month` and one column for each soil, "label" gets the classes, and `id`
identifies the samples. With `--read month=time`, the date stays, and is no feature.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import numpy as np
from msgspec import structs

from mpidl.base.messages import MessageText, Option, Phrase
from mpidl.data.schema.plan import PRECISION, ColumnPlan, Role
from mpidl.data.schema.plan_options import write_option
from mpidl.data.sources.questions import IMPUTE, collect_error, combine_errors, suggest_option
from mpidl.data.sources.source import Roles
from mpidl.errors import DataError, Reason, with_reason
from mpidl.importers.tables.columns.choice import ColumnRoles
from mpidl.importers.tables.columns.encoding import Fields, check_labels, make_slots
from mpidl.importers.tables.columns.kinds import (
    MAX_ONE_HOT,
    Column,
    DecimalMarks,
    class_spellings,
    decide,
    gaps_of,
    is_id,
    why_measured,
)
from mpidl.importers.tables.columns.notes import (
    explain_column,
    note_column,
    should_keep,
    why_not_kept,
)
from mpidl.importers.tables.columns.profile import Profile
from mpidl.importers.tables.source import cell_error

MIN_NAMES = 4  # different strings in a line that is reported as a header, not cell by cell
FEATURES = ("number", "word", "class")  # kinds that features can have
_MONTHS = "%Y%m"  # numbers such as 202401 are dates only in a time series
_IMPUTE = MessageText(Phrase("shard", "shard"), " with ", IMPUTE)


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
        counters: The columns that number the rows, which are no features.
        has_nulls: See `TableFile`.
    """

    names: Sequence[str]
    profiles: Mapping[str, Profile]
    choice: ColumnRoles
    roles: Roles
    where: str
    marks: DecimalMarks
    units: Mapping[str, str] = {}
    counters: Collection[str] = ()
    has_nulls: bool = False

    def plan(self, arrays: Sequence[str]) -> TableLayout:
        """Return the layout of the table, whose list columns are `arrays`.

        Raises:
            DataError: Columns do not fit their roles, or have missing values that are not allowed.
                The message lists all of them.
        """
        errors: list[DataError] = []
        labels = self._decide_all(self.choice.labels, arrays, errors)
        if not (self.roles.labels or self.roles.plan.label_columns):  # not if it is still empty
            labels = {name: plan for name, plan in labels.items() if plan.kind != "drop"}
        gappy = self._find_binary_gaps(labels)
        if gappy and not self.roles.missing:
            remedy = MessageText("add ", IMPUTE, ", so that the loss ignores gaps, or fill them")
            errors.append(self._gap_error(gappy, "label", remedy))
        for name in (name for name in labels if name not in arrays and not gappy):
            with collect_error(errors):
                self._check_label(name, labels[name])
        with collect_error(errors):
            check_labels(labels, arrays, self.where)
        if errors and self.choice.optional:
            labels, errors = {}, []  # prediction needs no labels
        others = [name for name in self.names if name not in labels]
        decided = labels | self._decide_all(others, arrays, errors)
        plans = {name: decided[name] for name in self.names if name in decided}
        features = self._features(plans, labels)
        scalars = [name for name in features if name not in arrays and name in plans]
        for name in scalars:
            with collect_error(errors):
                self._check_feature(name, plans[name])
        if errors:
            raise self._find_line_of_names(errors) or combine_errors(errors[:MAX_ONE_HOT])
        # In a series, past labels are features.
        if not features and not (labels and (self.roles.plan.series or self.roles.only_labels)):
            raise DataError(
                "has no other column that can be a feature" if labels else "has no features",
                file=self.where,
                remedy="add columns with numbers, or specify a column's type, as in --read "
                "NAME=word; for free text in Parquet, Arrow or JSONL files, add --text NAME",
            )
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

    def _find_binary_gaps(self, labels: Mapping[str, ColumnPlan]) -> str:
        """Return a column with a gap, if the labels are several columns of 0 and 1; else ""."""
        are_binary = len(labels) > 1 and all(
            name in self.profiles
            and plan.kind == "class"
            and not plan.words
            and {*self.profiles[name].values} <= {0, 1}
            for name, plan in labels.items()
        )
        return next((name for name in labels if are_binary and self.profiles[name].missing), "")

    def _find_line_of_names(self, errors: Sequence[DataError]) -> DataError | None:
        """Return one error if the failed columns have different strings in the same line."""
        profiles = [self.profiles.get(str(error.column)) for error in errors]
        cells = [p.first["word"] for p in profiles if p and p.plain and "word" in p.first]
        places, strings = {place for place, _ in cells}, {string for _, string in cells}
        is_one_line = len(places) == 1 and min(places).startswith("line")
        if not is_one_line or 2 * len(strings) <= len(errors) or len(strings) < MIN_NAMES:
            return None
        place, string = cells[0]
        return DataError(
            f"{place} has strings such as {string[:40]!r} in {len(cells)} numeric columns, so the "
            "file may have several headers",
            file=self.where,
            remedy="add --header-row N, where N is the number of the line with the column names "
            "directly above your data; or skip lines with --skip-rows N or --comment PREFIX",
        )

    def _decide_all(
        self, names: Sequence[str], arrays: Sequence[str], errors: list[DataError]
    ) -> dict[str, ColumnPlan]:
        """Return the plans of the columns that have one, and add the others' errors to `errors`."""
        plans = {}
        for name in names:
            with collect_error(errors):
                plans[name] = self._decide(name, arrays)
        return plans

    def _decide(self, name: str, arrays: Sequence[str]) -> ColumnPlan:
        """Return the plan of a column, in the stages that the module's docstring lists."""
        if plan := self._plan_without_cells(name, arrays):
            return plan
        specified = self._add_implied_kind(name)
        plan = self._infer_from_cells(name, specified)
        if specified.kind is None:
            plan = self._revise_guess(name, plan)
        return self._add_precision_and_unit(name, plan)

    def _plan_without_cells(self, name: str, arrays: Sequence[str]) -> ColumnPlan | None:
        """Return the plan of a column whose cells do not matter, or else None."""
        specified = self.choice.of(name)
        if name in arrays:
            return ColumnPlan(specified.kind or "number", why="it holds lists")
        if name not in self.profiles:
            why = "as requested" if specified.kind == "drop" else "the model does not need it"
            return ColumnPlan(specified.kind or "drop", why=why)
        if name in self.counters:
            return ColumnPlan("drop", why="it numbers the rows")
        if name in self.choice.learned and not self.profiles[name].cells and self.roles.missing:
            kind = specified.kind or "number"
            return structs.replace(specified, kind=kind, why="it has no values")
        return None

    def _add_implied_kind(self, name: str) -> ColumnPlan:
        """Return the specified plan, with the kind that the use as a time or a key implies."""
        specified = self.choice.of(name)
        profile = self.profiles[name]
        if self._is_time(name) and profile.stamps and profile.plain == profile.cells:
            specified = structs.replace(specified, kind=specified.kind or "date")
        series = self.roles.plan.series
        is_key = name == self.roles.split_by or (series is not None and name in series.by)
        is_used = name in self.choice.features or name in self.choice.labels
        if is_key and not is_used and is_id(name, specified):
            return structs.replace(specified, kind="id")  # even if it has fractions
        return specified

    def _is_time(self, name: str) -> bool:
        series = self.roles.plan.series
        return series is not None and name in series.order

    def _infer_from_cells(self, name: str, specified: ColumnPlan) -> ColumnPlan:
        """Return the result of `decide`. An ambiguous column is dropped if nothing needs it."""
        named = name in self.choice.features
        is_label = name in self.choice.labels
        profile = self.profiles[name]
        if self.roles.keeps_bad_cells and specified.kind == "number" and not specified.words:
            profile = _without_words(profile)
        imputes = self.roles.missing and not self.roles.defers_gaps
        try:
            column = Column(name, profile, specified, is_label, named, self.where, self.marks)
            plan = decide(column._replace(imputes=imputes, has_nulls=self.has_nulls))
        except DataError:
            is_unused = specified.role == "other" or (self.choice.features and not named)
            if not is_unused or is_label or name in self.choice.series:
                raise
            plan = ColumnPlan("drop", why="it is not needed, and its type is ambiguous")
        if self._is_time(name) and plan.kind != "date" and profile.words:
            raise not_a_time(profile.first["word"], name, self.where)  # strings do not sort by time
        return plan

    def _revise_guess(self, name: str, plan: ColumnPlan) -> ColumnPlan:
        """Turn guessed classes and months into numbers, unless their use in the table fits."""
        profile = self.profiles[name]
        in_series = self.roles.plan.series is not None
        has_indices = name in self.choice.labels and plan.kind == "class" and not plan.words
        if has_indices and (why := why_measured(name, profile, in_series=in_series)):
            return structs.replace(plan, kind="number", why=why)
        if plan.form == _MONTHS and profile.plain and not in_series:
            return structs.replace(plan, kind="number", form=None, why="all cells are numbers")
        return plan

    def _add_precision_and_unit(self, name: str, plan: ColumnPlan) -> ColumnPlan:
        """Give a column of numbers float64 if it needs that, and the unit that the file states."""
        if plan.kind != "number":
            return plan
        specified = self.choice.of(name)
        # New data are rounded like the training data, whose plan gives a reason.
        is_new = not (specified.why or self.choice.learned)
        is_double = specified.double or PRECISION in self.roles.known.get(name, {})
        if is_double or (is_new and self.profiles[name].is_narrow):
            plan = structs.replace(plan, double=True)
        unit = plan.unit or self.units.get(name)
        return structs.replace(plan, unit=unit) if unit else plan

    def _features(
        self, columns: Mapping[str, ColumnPlan], labels: Mapping[str, ColumnPlan]
    ) -> tuple[str, ...]:
        """Return the named feature columns, or else all suitable columns."""
        if self.choice.features:
            return tuple(self.choice.features)
        return tuple(
            name
            for name, plan in columns.items()
            if name not in labels
            and plan.kind in FEATURES
            and self.choice.of(name).role not in ("other", "label")
            and (name != self.roles.split_by or plan.kind == "number")
        )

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
        is_allowed = self.roles.missing or self.roles.keeps_bad_cells
        if gaps_of(self.profiles[name], plan) and not is_allowed:
            text = self.profiles[name].first["gap"][1]
            remedy = _IMPUTE + ", fill the gap, or remove that row or column"
            is_open = plan.kind == "word" and name not in self.choice.learned
            if is_open and text in class_spellings(self.profiles[name]):
                category = suggest_option(write_option("--read", name, "class"))
                remedy += f"; if {text!r} is a category, add " + category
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
        is_allowed = self.roles.unlabeled or (continuous and self.roles.missing)
        if is_allowed or self.roles.keeps_bad_cells or not gaps_of(profile, plan):
            return
        remedy: str = "add " + suggest_option("--skip-unlabeled") + ", or fill the gap"
        if continuous:
            remedy = _IMPUTE + ", add --skip-unlabeled, or fill the gap"
        elif not plan.words:
            number = write_option("--read", name, "number")
            remedy += f"; for measurements instead of classes, add {number} and --missing mean"
        if profile.first["gap"][0].startswith("line"):
            remedy += "; skip lines that hold no data with --header-row, --skip-rows, --skip-footer"
        raise self._gap_error(name, "label", remedy)

    def _gap_error(self, name: str, what: str, remedy: str) -> DataError:
        """Return the error for the first missing cell of a column."""
        place, text = self.profiles[name].first["gap"]
        what = f"{place} has no {what}{f' ({text!r})' if text else ''} in column {name!r}"
        error = DataError(what, file=self.where, column=name, remedy=remedy)
        return with_reason(Reason.BAD_SAMPLE, error)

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
        doubles = {name for name, plan in columns.items() if plan.double}
        is_exact = all(self.profiles[name].whole for name in real) or doubles.intersection(real)
        dtype = np.float64 if is_exact else np.float32
        binary = bool(self._find_binary_gaps({name: columns[name] for name in labels}))
        if binary:
            real, dtype = list(labels), np.float32
        lists = tuple(name for name in features if name in arrays)
        used: dict[str, Role] = dict.fromkeys(features, "feature")
        used |= dict.fromkeys(labels, "label")
        kept = {
            name: "float64" if name in doubles else _choose_dtype(profile)
            for name, profile in self.profiles.items()
            if name not in used and should_keep(self.choice.of(name), columns[name])
            if not why_not_kept(name, columns[name], profile)
        }
        fields = Fields(
            slots, lists, labels, np.dtype(dtype) if real else None, number, kept, binary
        )
        if doubles.intersection(features):
            fields = fields._replace(dtype="float64")
        planned = {
            name: structs.replace(plan, role=used.get(name, "other"), kept=name in kept or None)
            for name, plan in columns.items()
        }
        dates = [name for name in self.profiles if columns[name].kind == "date"]
        dates = [] if self.roles.plan.series is None else dates
        explanations = {
            name: explain_column(name, planned[name], profile, self.choice, self.roles)
            for name, profile in self.profiles.items()
        }
        notes = tuple(note_column(name, text) for name, text in explanations.items() if text)
        return TableLayout(planned, fields, next(iter(ids), None), tuple(dates), arrays, notes)


def _without_words(profile: Profile) -> Profile:
    """Return the profile of only the numbers of a column, if it has any."""
    if not profile.plain + profile.written:
        return profile
    return structs.replace(profile, words=0, dates=0)


def not_a_time(cell: tuple[str, str], name: str, where: str) -> DataError:
    """Return the error for a cell of a time column that cannot be parsed."""
    example = write_option("--time-format", name, "%d.%m.%Y %H:%M")
    remedy = f"correct that cell, or specify the column's format, as in {example}"
    return cell_error(cell, name, where, "which is not a valid date or time", remedy)


def _choose_dtype(profile: Profile) -> str:
    """Return float32, unless the column has numbers that it would round by more than 1."""
    return "float64" if max(-profile.low, profile.high) > 2**24 else "float32"


def _has_integer_ids(profile: Profile) -> bool:
    whole = profile.whole and not profile.missing and profile.plain == profile.cells
    return whole and profile.low > -(2.0**63) and profile.high < 2.0**63
