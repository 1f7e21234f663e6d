"""Explains the decisions about a table's columns that are not obvious."""

from __future__ import annotations

import re

import numpy as np

from mpidl.base.log import WarningText
from mpidl.data.schema.categories import match_spelling
from mpidl.data.schema.field import plain_name
from mpidl.data.schema.plan import ColumnPlan
from mpidl.data.schema.plan_options import SCALED, write_option
from mpidl.data.sources.source import Roles
from mpidl.importers.tables.columns.choice import ColumnRoles
from mpidl.importers.tables.columns.kinds import (
    FEW,
    MAX_ONE_HOT,
    class_spellings,
    gaps_of,
    is_dated,
    may_be_days,
)
from mpidl.importers.tables.columns.profile import COMMA, Profile

_OPTION = re.compile(r"(--[a-z-]+) NAME=([^\s;:)]+)")  # option placeholders in notes


def explain_column(
    name: str, plan: ColumnPlan, profile: Profile, choice: ColumnRoles, roles: Roles
) -> str:
    """Return a note that explains a non-obvious decision about a column, or ""."""
    known = choice.of(name)
    if name in choice.learned:
        new = list_unknown(profile, plan) if roles.missing else []
        if not new:
            return ""
        return WarningText(f"unknown categories, such as {new[0]!r}, count as missing values")
    if plan.kept:
        note = "kept as a field that is no input; to drop it, use --read NAME=drop"
        return "" if choice.learned else note
    if plan.role == "other" and should_keep(known, plan):
        return f"ignored, as {why_not_kept(name, plan, profile)}"
    if plan.role == "other" and not (known.kind or known.role or choice.features):
        if name == roles.split_by:
            return "not an input, as it decides the split"
        word = _feature_word(profile)
        more = f"; to train on it, add --read NAME={word}" if word else ""
        more += " and --missing mean" if more and profile.missing else ""
        return f"ignored, as {plan.why.removeprefix('as ')}{more}"
    if plan.kind == "word" and plan.role == "feature":
        more = ""
        if spelled := sorted(profile.gaps.keys() & plan.words):
            more = f"; {spelled[0]!r} is one of them"
            more += f" (--missing-value NAME={spelled[0]}: a missing value)"
        if gaps := sorted(class_spellings(profile).difference(plan.words)):
            more += f"; {gaps[0]!r} is a missing value (--read NAME=class: a category)"
        if len(plan.words) == 1 and not profile.missing:
            more += "; it is constant, so --read NAME=drop loses nothing"
        amount = f"{len(plan.words)} categories" if len(plan.words) > 1 else "1 category"
        return f"{amount}, one-hot encoded{more}"
    is_guess = plan.role == "label" and known.kind is None
    most = FEW if roles.plan.series is None else 2
    if is_guess and plan.kind == "class" and not plan.words:
        count, classes = len(profile.values), int(profile.extent[1]) + 1
        if count > most or 2 * count < classes:
            rows = f", of which {count:,} occur" if count < classes else ""
            return f"{classes:,} classes{rows}; if these are measurements, add --real-labels"
    amounts = is_guess and plan.kind == "number"
    if amounts and profile.whole and profile.plain:
        return f"a continuous target, as {plan.why}; for classes add --read NAME=class"
    return _numbers_note(name, plan, profile, told=known.kind is not None)


def should_keep(specified: ColumnPlan, plan: ColumnPlan) -> bool:
    """Return whether a column that is no input should be stored as a field of its own."""
    return bool(specified.kept) and plan.kind == "number"


def why_not_kept(name: str, plan: ColumnPlan, profile: Profile) -> str:
    """Return why a numeric column cannot be a field of its own, or ""."""
    if name in ("features", "label", "id") or not plain_name(name):
        return "a field cannot have this name; to keep it, use --rename"
    if gaps_of(profile, plan):
        return f"{profile.first['gap'][0]} has no value; to keep it, fill the gaps"
    if profile.low == -np.inf or profile.high == np.inf:
        return "it has infinite values"
    return ""


def list_unknown(profile: Profile, plan: ColumnPlan) -> list[str]:
    """Return the strings of a one-hot column that are none of its categories."""
    if plan.kind != "word" or not plan.words:
        return []
    return sorted({*map(match_spelling(plan.words, plan.form), profile.strings)} - {*plan.words})


def _numbers_note(name: str, plan: ColumnPlan, profile: Profile, *, told: bool) -> str:
    """Return a note on a numeric column, or ""; `told` means that the user set its type."""
    if plan.form == COMMA:
        return "numbers have decimal commas: 1,5 is 1.5"
    if plan.kind == "number" and (plan.form or plan.unit) and "written" in profile.first:
        other = "" if told else _other_reading(plan, profile)
        return f"numbers are written as {profile.first['written'][1]!r}{other}"
    if plan.kind == "number" and not told and profile.stamps and profile.plain and is_dated(name):
        return "read as numbers; if they are months (202401 is January), add --read NAME=date"
    if plan.kind == "number" and not told and may_be_days(name, profile):
        return (
            "read as numbers; if they are Excel dates (45000 is 2023-03-15), add --read NAME=date"
        )
    mark = profile.sentinel
    if mark and plan.kind == "number" and not plan.missing and not told:
        return (
            f"{mark[0]:g} is far from all other numbers; if it means a missing value, add "
            f"--missing-value NAME={mark[0]:g} --missing mean"
        )
    return ""


def _other_reading(plan: ColumnPlan, profile: Profile) -> str:
    """Return the end of a note on numbers with letters, which names their other reading."""
    if plan.unit == SCALED:
        return ", and the letter is a multiplier"
    if not (plan.unit or "").isalpha() or len(profile.strings) > MAX_ONE_HOT:
        return ""
    return ", and the unit is dropped; if they are categories, add --read NAME=word"


def _feature_word(profile: Profile) -> str:
    """Return the --read keyword that would make a column a feature, or ""."""
    if not profile.cells or profile.dates == profile.cells:
        return ""
    if profile.plain + profile.written == profile.cells:
        return "number"
    return "word" if len(profile.strings) <= MAX_ONE_HOT else ""


def note_column(name: str, text: str) -> str:
    """Prefix a note with its column's name, which also replaces the placeholder NAME."""
    note = f"column {name!r}: " + _OPTION.sub(lambda m: write_option(m[1], name, m[2]), text)
    return WarningText(note) if isinstance(text, WarningText) else note
