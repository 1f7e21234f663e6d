"""Chooses the label and feature columns of a table, including a trained model's inputs."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from itertools import accumulate
from typing import NamedTuple

from msgspec import structs

from mpidl.base.messages import MessageText, Option, Phrase
from mpidl.data.schema.categories import CASE
from mpidl.data.schema.plan import OPEN, ColumnPlan, Kind
from mpidl.data.sources.questions import ONE_LABEL
from mpidl.data.sources.source import LABEL_NAMES, Roles
from mpidl.errors import DataError, nearest
from mpidl.importers.tables.arrays import to_texts
from mpidl.importers.tables.columns.kinds import is_id
from mpidl.importers.tables.columns.names import match_names
from mpidl.importers.tables.columns.profile import describe_numbers

_UNKNOWN = ColumnPlan()
_OTHER_LINE = MessageText(
    ", or add ",
    Phrase("header_row", "--header-row N or --skip-rows N"),
    " if a later line has the names",
)


class ColumnRoles(NamedTuple):
    """The roles of a table's columns.

    Attributes:
        features: Columns named by the user or used by a trained model; empty for all suitable ones.
        learned: The categories of each input column of a trained model; empty for a numeric column.
        specified: The plan of each column, as far as the user or a trained model specifies it.
        optional: Whether unusable labels may be dropped, as for prediction.
        series: Columns that identify and order time series.
    """

    labels: tuple[str, ...]
    features: Collection[str]
    learned: Mapping[str, tuple[str, ...]]
    specified: Mapping[str, ColumnPlan]
    optional: bool
    series: tuple[str, ...] = ()

    def of(self, name: str) -> ColumnPlan:
        """Return the known plan of a column."""
        return self.specified.get(name, _UNKNOWN)

    def needs(self, name: str) -> bool:
        """Return whether a column must be read."""
        if not self.learned:
            return self.of(name).kind != "drop"
        is_used = name in self.features or name in (*self.labels, *self.series)
        return is_used or bool(self.of(name).kept) or is_id(name, self.of(name))


def choose_columns(names: Sequence[str], roles: Roles, where: str) -> ColumnRoles:
    """Return the roles of the columns `names`.

    Raises:
        DataError: A named column is missing, or several columns could be the label.
    """
    plan = roles.plan
    learned = _learned(names, roles, where)
    if not (learned or roles.is_side):
        _check_names(names, roles, where)
    labels = tuple(find_column(names, name, "--label", where) for name in roles.labels)
    features = tuple(find_column(names, name, "--feature", where) for name in roles.features)
    labels = labels or _of_role(names, plan.columns, "label")
    features = features or tuple(learned) or _of_role(names, plan.columns, "feature")
    specified = dict(plan.columns)
    for name in labels if plan.labels else ():
        known = specified.get(name, ColumnPlan())
        specified[name] = structs.replace(known, kind=known.kind or plan.labels)
    others = {name for name, specified in plan.columns.items() if specified.role == "other"}
    if roles.apart:
        labels = ()
    elif not labels:
        taken = {*features, *others}
        labels = tuple(name for name in names if name.lower() in LABEL_NAMES and name not in taken)
        if len(labels) > 1:
            raise DataError(
                f"several columns could be the label: {', '.join(map(repr, labels))}",
                file=where,
                option="--label",
                remedy=ONE_LABEL,
            )
    features = features or _unnamed_features(names, labels, roles)
    specified |= _trained_kinds(specified, labels, features, roles)
    for name in filter(learned.get, learned):
        known = specified.get(name, _UNKNOWN)
        form = known.form or roles.known[f"{name}={learned[name][0]}"].get(f"{CASE} of {name}")
        specified[name] = structs.replace(known, kind="word", words=learned[name], form=form)
    optional = bool(roles.known) and not roles.labels
    series = () if plan.series is None else (*plan.series.by, *plan.series.order)
    return ColumnRoles(labels, dict.fromkeys(features).keys(), learned, specified, optional, series)


def _unnamed_features(names: Sequence[str], labels: Sequence[str], roles: Roles) -> tuple[str, ...]:
    """Return all non-label columns if a model without a reading plan has that many inputs."""
    others = tuple(n for n in names if n not in labels and roles.plan.column(n).kind != "drop")
    fits = roles.training.unplanned and [*roles.training.features.values()] == [(len(others),)]
    return others if fits else ()


def _trained_kinds(
    specified: Mapping[str, ColumnPlan],
    labels: Sequence[str],
    features: Sequence[str],
    roles: Roles,
) -> dict[str, ColumnPlan]:
    """Return plans for the columns whose type is known from the training data."""
    training = roles.training
    # The other rows of a request must not decide what a value of a model's column means.
    inputs = [n for n in features if training.unplanned or (training.features and n in roles.known)]
    kinds: dict[str, Kind | None] = dict.fromkeys(inputs, "number")
    kinds |= dict.fromkeys(labels, training.label_kind)
    plans = {name: specified.get(name, ColumnPlan()) for name in kinds}
    return {
        name: structs.replace(plan, kind=kinds[name], why="as in the training data")
        for name, plan in plans.items()
        if kinds[name] and not plan.kind
    }


def _of_role(
    names: Sequence[str], specified: Mapping[str, ColumnPlan], role: str
) -> tuple[str, ...]:
    return tuple(name for name in names if name in specified and specified[name].role == role)


def _learned(names: Sequence[str], roles: Roles, where: str) -> dict[str, tuple[str, ...]]:
    """Return a trained model's input columns with their categories; {} if the columns are unnamed.

    Raises:
        DataError: Some of these columns are missing.
    """
    learned: dict[str, tuple[str, ...]] = {}
    lacking, present = [], set(names)
    for known in roles.known:
        prefixes = accumulate(known.split("="), "{}={}".format)
        name = known if known in present else next((n for n in prefixes if n in present), None)
        if name is None:
            lacking.append(known)
        else:
            word = () if name == known else (known.removeprefix(f"{name}="),)
            learned[name] = (*learned.get(name, ()), *word)
    columns = dict.fromkeys(feature.partition("=")[0] for feature in lacking)
    if lacking and (learned or not roles.plan.columns.keys().isdisjoint(columns)):
        takes = dict.fromkeys(feature.partition("=")[0] for feature in roles.known)
        raise DataError(
            f"has no column {', '.join(map(repr, columns))}; the model takes {', '.join(takes)}",
            file=where,
            column=next(iter(columns)),
            remedy="add the column, or use --rename OLD=NEW if it has another name"
            + ("; --read NAME=drop imputes its mean" if roles.missing else ""),
        )
    return learned


def _check_names(names: Sequence[str], roles: Roles, where: str) -> None:
    """Reject reading options for columns that do not exist."""
    present = set(names)
    for name in roles.plan.columns:
        if name not in present:
            raise DataError(
                f"has no column {name!r}, which --read or --missing-value refers to; its columns "
                f"are {_list(names)}",
                file=where,
                column=name,
                remedy=nearest(name, names) or "name one of these" + _OTHER_LINE,
            )


def _list(names: Sequence[str]) -> str:
    return ", ".join(names[:20]) + (", ..." if len(names) > 20 else "")


def find_column(names: Sequence[str], wanted: str, option: str, where: str) -> str:
    """Return the column that the value `wanted` of an option names, or raise a `DataError`."""
    if wanted.strip() in names:
        return wanted.strip()
    matching = [name for name in names if name.casefold() == wanted.strip().casefold()]
    matching = matching or list(match_names(names, {wanted: ""}, {}))
    if len(matching) == 1:
        return matching[0]
    raise DataError(
        f"has no column {wanted!r}; its columns are {_list(names)}",
        file=where,
        column=wanted,
        option=option,
        remedy=MessageText("name one of these with ", Option(option), _OTHER_LINE),
    )


def is_row(names: Sequence[str], roles: Roles) -> bool:
    """Return whether a detected header is data: it has numbers where a model needs them."""
    columns = roles.plan.columns
    if not roles.known or set(names) & set(columns):
        return False
    inputs = {name: specified for name, specified in columns.items() if specified.role != "label"}
    for known in (columns, inputs):
        kinds = [specified.kind for specified in known.values()]
        if len(kinds) == len(names) and "number" in kinds:
            pairs = zip(names, kinds, strict=True)
            cells = [name for name, kind in pairs if kind == "number"]
            cells = [cell for cell in cells if cell.lower() not in ("true", "false")]
            return bool(cells) and bool(describe_numbers(to_texts(cells)).is_number.all())
    return False


def rename_columns(names: Sequence[str], roles: Roles, where: str) -> tuple[str, ...]:
    """Return a trained model's names for the columns `names` of a headerless table.

    Raises:
        DataError: The number of columns differs from the training data.
    """
    columns = roles.plan.columns
    if not columns or not roles.known or set(names) <= set(columns) or roles.plan == OPEN:
        return tuple(names)
    inputs = tuple(name for name, specified in columns.items() if specified.role != "label")
    needed = tuple(name for name in inputs if not columns[name].kept)
    for known in (tuple(columns), inputs, needed):
        if len(known) == len(names):
            return known
    raise DataError(
        f"has {len(names)} columns without names, where the training data had {', '.join(columns)}",
        file=where,
        remedy="write the column names into the first line",
    )
