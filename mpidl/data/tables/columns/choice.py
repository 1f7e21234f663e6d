"""Which columns of a table are labels, which are features, and which a trained model needs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from msgspec import structs

from mpidl.data.schema.plan import OPEN, ColumnPlan, Kind
from mpidl.data.sources.source import LABEL_NAMES, Roles
from mpidl.data.tables.arrays import to_texts
from mpidl.data.tables.columns.kinds import is_id
from mpidl.data.tables.columns.names import match_names
from mpidl.data.tables.columns.numbers import describe_numbers
from mpidl.errors import DataError, nearest
from mpidl.messages import MessageText, Option


class ColumnRoles(NamedTuple):
    """What columns are for.

    Attributes:
        features: Those that a user names, or that a model has learned from; none: all that can be.
        learned: Feature of a trained model -> its words; none of one with numbers.
        said: What is known of each column.
        optional: Whether labels may be left out where they are no good: a trained model needs none.
        series: What orders series, and tells them apart.
    """

    labels: tuple[str, ...]
    features: tuple[str, ...]
    learned: Mapping[str, tuple[str, ...]]
    said: Mapping[str, ColumnPlan]
    optional: bool
    series: tuple[str, ...] = ()

    def of(self, name: str) -> ColumnPlan:
        """What is known of a column."""
        said = self.said.get(name, ColumnPlan())
        if words := self.learned.get(name):
            return structs.replace(said, kind="word", words=words)
        return said

    def needs(self, name: str) -> bool:
        """Whether a column must be read: a trained model needs few."""
        if not self.learned:
            return self.of(name).kind != "drop"
        return name in (*self.labels, *self.features, *self.series) or is_id(name, self.of(name))


def choose_columns(names: Sequence[str], roles: Roles, where: str) -> ColumnRoles:
    """What the columns of these names are for.

    Args:
        roles: What a user and a trained model say.

    Raises:
        DataError: A named column is not there, or several could be the label.
    """
    plan = roles.plan
    learned = _learned(names, roles, where)
    if not learned:
        _check_names(names, roles, where)
    by_role = {role: _of_role(names, plan.columns, role) for role in ("label", "feature")}
    labels = tuple(_find(names, name, "--label", where) for name in roles.labels)
    features = tuple(_find(names, name, "--feature", where) for name in roles.features)
    labels = labels or by_role["label"]
    said = dict(plan.columns)
    for name in labels if plan.labels else ():
        known = said.get(name, ColumnPlan())
        said[name] = structs.replace(known, kind=known.kind or plan.labels)
    if learned and not features:
        features = tuple(learned)
    elif not learned:
        features = features or by_role["feature"]
    others = {name for name, said in plan.columns.items() if said.role == "other"}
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
                remedy=MessageText("choose with ", Option("--label")),
            )
    features = features or _unnamed_features(names, labels, roles)
    said |= _trained_kinds(said, labels, features, roles)
    optional = bool(roles.known) and not roles.labels
    series = () if plan.series is None else (*plan.series.by, *plan.series.order)
    return ColumnRoles(labels, features, learned, said, optional, series)


def _unnamed_features(names: Sequence[str], labels: Sequence[str], roles: Roles) -> tuple[str, ...]:
    """Return all columns but the labels if a model without a reading plan takes that many."""
    others = tuple(n for n in names if n not in labels and roles.plan.column(n).kind != "drop")
    fits = roles.training.unplanned and [*roles.training.features.values()] == [(len(others),)]
    return others if fits else ()


def _trained_kinds(
    said: Mapping[str, ColumnPlan], labels: Sequence[str], features: Sequence[str], roles: Roles
) -> dict[str, ColumnPlan]:
    """Return plans for the columns whose kind follows from the training data, not from a guess."""
    training = roles.training
    kinds: dict[str, Kind | None] = dict.fromkeys(features if training.unplanned else (), "number")
    kinds |= dict.fromkeys(labels, training.label_kind)
    plans = {name: said.get(name, ColumnPlan()) for name in kinds}
    return {
        name: structs.replace(plan, kind=kinds[name], why="as in the training data")
        for name, plan in plans.items()
        if kinds[name] and not plan.kind
    }


def _of_role(names: Sequence[str], said: Mapping[str, ColumnPlan], role: str) -> tuple[str, ...]:
    return tuple(name for name in names if name in said and said[name].role == role)


def _learned(names: Sequence[str], roles: Roles, where: str) -> dict[str, tuple[str, ...]]:
    """The columns that a trained model has learned from -> their words; none if it has no names.

    Raises:
        DataError: Some of them are not there.
    """
    found: dict[str, tuple[str, ...]] = {}
    lacking = []
    for known in roles.known:
        name = (
            known
            if known in names
            else next((name for name in names if known.startswith(f"{name}=")), None)
        )
        if name is None:
            lacking.append(known)
        else:
            word = () if name == known else (known.removeprefix(f"{name}="),)
            found[name] = (*found.get(name, ()), *word)
    columns = dict.fromkeys(one.partition("=")[0] for one in lacking)
    if lacking and (found or not roles.plan.columns.keys().isdisjoint(columns)):
        takes = dict.fromkeys(one.partition("=")[0] for one in roles.known)
        raise DataError(
            f"has no column {', '.join(map(repr, columns))}; the model takes {', '.join(takes)}",
            file=where,
            column=next(iter(columns)),
            remedy="add what is missing; where it has another name, --rename OLD=NEW"
            + ("; --read NAME=drop lets models take its mean" if roles.missing else ""),
        )
    return found


def _check_names(names: Sequence[str], roles: Roles, where: str) -> None:
    """Refuse words for columns that are not there."""
    for name in roles.plan.columns:
        if name not in names:
            known = ", ".join(names[:20]) + (", ..." if len(names) > 20 else "")
            raise DataError(
                f"has no column {name!r}, of which --read or --missing-value speaks; its columns "
                f"are {known}",
                file=where,
                column=name,
                remedy=nearest(name, names) or "name one of these",
            )


def _find(names: Sequence[str], wanted: str, option: str, where: str) -> str:
    if wanted.strip() in names:
        return wanted.strip()
    alike = [name for name in names if name.casefold() == wanted.strip().casefold()]
    alike = alike or list(match_names(names, {wanted: ""}, {}))
    if len(alike) == 1:
        return alike[0]
    known = ", ".join(names[:20]) + (", ..." if len(names) > 20 else "")
    raise DataError(
        f"has no column {wanted!r}; its columns are {known}",
        file=where,
        column=wanted,
        option=option,
        remedy=MessageText("name one of these with ", Option(option)),
    )


def is_row(names: Sequence[str], roles: Roles) -> bool:
    """Whether a line that was taken for names is a row of a table that a trained model knows."""
    columns = roles.plan.columns
    if not roles.known or set(names) & set(columns):
        return False
    inputs = {name: said for name, said in columns.items() if said.role != "label"}
    for known in (columns, inputs):
        kinds = [said.kind for said in known.values()]
        if len(kinds) == len(names) and "number" in kinds:
            pairs = zip(names, kinds, strict=True)
            cells = [name for name, kind in pairs if kind == "number"]
            cells = [cell for cell in cells if cell.lower() not in ("true", "false")]
            return bool(cells) and bool(describe_numbers(to_texts(cells)).is_number.all())
    return False


def rename_columns(names: Sequence[str], roles: Roles, where: str) -> tuple[str, ...]:
    """The names that a trained model knows, for the columns of a table that has none.

    Args:
        names: Names that were made up for the columns.
        roles: What the model knows.

    Raises:
        DataError: There are more or fewer columns than in its training data.
    """
    columns = roles.plan.columns
    if not columns or not roles.known or set(names) <= set(columns) or roles.plan == OPEN:
        return tuple(names)
    inputs = tuple(name for name, said in columns.items() if said.role != "label")
    for known in (tuple(columns), inputs):
        if len(known) == len(names):
            return known
    raise DataError(
        f"has {len(names)} columns without names, where the training data had {', '.join(columns)}",
        file=where,
        remedy="write their names into the first line",
    )
