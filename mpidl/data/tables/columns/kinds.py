"""Infers the type of a table column from all of its cells, unless the user specifies it."""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import lru_cache
from itertools import compress
from typing import Any, NamedTuple

from mpidl.data.schema.field import MAX_CLASSES
from mpidl.data.schema.plan import ColumnPlan, Kind
from mpidl.data.schema.plan_options import SCALED, SERIAL, write_option
from mpidl.data.tables.arrays import to_texts
from mpidl.data.tables.columns.dates import STAMPS, fits, form_of
from mpidl.data.tables.columns.profile import COMMA, POINT, TIMES, Profile, describe_numbers
from mpidl.data.tables.source import cell_error
from mpidl.errors import DataError
from mpidl.messages import MessageText, Option

MOST = 100  # maximum number of categories for one-hot encoding
FEW = 20  # this many distinct integers may be classes regardless of the number of rows
SPARSE = 1000  # integer labels above this are classes only if a tenth of the integers occur
_NUMBERED = re.compile(r"|Unnamed: \d+|__index_level_\d+__")  # index columns of pandas
# Names of id columns: id, sample_id, PassengerId
_ID = re.compile(r"(?i:id|sampleid|key|uu?id|.*[ _-]id)|.*[a-z]I[dD]")
# Names of columns that hold a date
_DATED = re.compile(r"(?i)(.*[ _-])?(date|datum|fecha|data|datetime|timestamp|when|day)([ _-].*)?")
_CLOCK = re.compile(
    r"(?i)(.*[ _-])?(date|datetime|time|timestamp|ts|epoch|unix|unixtime)([ _-].*)?"
)
_PERIOD = re.compile(r"(?i).*(month|period|yyyy|doy).*|ym")  # a name for 202401 or 2024031
_SOME, _DAYS = 10, (36_526, 54_788)  # minimum rows, and range of values, for `may_be_days`
_BOOLEANS = {"true", "false"}
_MONEY = re.compile(r"[A-Z]{0,3}[$€£¥₹₩₽₪₫₺฿₴%]|[A-Z]{3}|")
_CODE = re.compile(r"[A-Z]+\W?\d")  # E11.9, A/5
_LETTERED = re.compile(r"\d+([A-Za-z]|st|nd|rd|th)?")  # codes such as 1A, 3M or 2nd
_NO_DATA = (
    "skip lines that hold no data with --skip-rows N (and --header-row N for the line with the "
    "names), --skip-footer N or --comment PREFIX"
)
# A detection limit, "not detected", or a commented-out number
NO_CODE = re.compile(r"(?i)[<>≤≥%#] ?[-=]?\.?\d.*|(n\.?d|b\.?d\.?l?|<?lo[dq]|trace)\.?")
_WORD_OR_GAP = {"None", "none", "NONE", "Na", "-"}


class DecimalMarks(NamedTuple):
    """Whether any cell of a table must have a decimal point or comma, and the column separator."""

    point: bool = False
    comma: bool = False
    separator: str = ","


def find_marks(columns: Iterable[tuple[Profile, ColumnPlan]], separator: str) -> DecimalMarks:
    """Return the decimal marks that numeric cells prove, or that the user has specified."""
    marks = set()
    for profile, said in columns:
        marks |= {said.form} if said.form and not said.why else _proven(profile)
    return DecimalMarks(POINT in marks, COMMA in marks, separator)


def _proven(profile: Profile) -> set[str]:
    """Return the decimal marks that a numeric column proves: 1,5 proves one, but 1,234 does not."""
    point, comma = profile.pointed or "point" in profile.points, "comma" in profile.points
    return set() if profile.words else {form for form, n in ((POINT, point), (COMMA, comma)) if n}


class Column(NamedTuple):
    """The inputs for inferring the type of one column.

    Attributes:
        profile: Statistics over all cells.
        said: The plan from the user or a trained model.
        named: Whether the user or a trained model names the column as a feature.
        marks: The decimal marks of the whole table.
    """

    name: str
    profile: Profile
    said: ColumnPlan = ColumnPlan()
    is_label: bool = False
    named: bool = False
    where: str = ""
    marks: DecimalMarks = DecimalMarks()

    def error(self, what: str, remedy: str) -> DataError:
        return DataError(what, file=self.where, column=self.name, remedy=remedy)

    def cell_error(self, kind: str, what: str, remedy: str) -> DataError:
        """Return the error for the first cell of a `kind` in `Profile.first`."""
        return cell_error(self.profile.first[kind], self.name, self.where, what, remedy)

    def say(self, word: str, option: str = "--read") -> str:
        """Return the command-line argument that applies the keyword `word` to this column."""
        return write_option(option, self.name, word)

    def plan(self, kind: Kind, why: str, unit: str | None = None, **more: Any) -> ColumnPlan:
        """Return a plan for this column, with the user's unit and missing values."""
        unit, missing = self.said.unit or unit, self.said.missing
        return ColumnPlan(kind, unit=unit, missing=missing, why=why, **more)


def decide(column: Column) -> ColumnPlan:
    """Return the plan of a column.

    Raises:
        DataError: The cells contradict the specified type, or only the user can resolve the type.
            The message names the first such cell and the deciding option.
    """
    profile, said = column.profile, column.said.kind
    if said in ("drop", "text", "id", "date"):
        form = _date_form(column) or (_counted_form(column) if said == "date" else None)
        return column.plan(said, "as requested", form=form or None)
    if not profile.cells and not _are_signs(profile):
        return column.plan("drop", "it has no values")
    if column.is_label:
        return _label(column)
    if said is None and not column.named and _NUMBERED.fullmatch(column.name):
        return column.plan("drop", "it is a row index")
    if said is None and not column.named and _ID.fullmatch(column.name):
        return column.plan("id", "its name denotes an id")
    if said in ("word", "class"):
        return _words(column)
    if profile.plain + profile.written == profile.cells and not _are_signs(profile):
        return _numbers(column)
    if profile.strings and {text.lower() for text in profile.strings} <= _BOOLEANS:
        return column.plan("number", "its cells are true or false", words=("False", "True"))
    if said == "number":
        raise no_number(column)
    if profile.dates == profile.cells:
        return column.plan("date", "all cells are dates or times", form=_date_form(column))
    if (profile.plain or profile.written) and not _are_codes(profile):
        raise no_number(column)
    return _words(column)


def is_id(name: str, said: ColumnPlan) -> bool:
    """Return whether a column identifies samples, by its plan or its name."""
    return said.kind == "id" or (said.kind is None and _ID.fullmatch(name) is not None)


def gaps_of(profile: Profile, plan: ColumnPlan) -> int:
    """Return the number of missing cells. A string like "NA" does not count if it is a category."""
    return sum(cells for text, cells in profile.gaps.items() if text not in plan.words)


def _are_signs(profile: Profile) -> bool:
    """Return whether "-" is a category next to "+", as for DNA strands, and not missing."""
    others = "".join(profile.strings)
    return profile.gaps.get("-", 0) > 0 and "+" in others and not re.search(r"\w", others)


def _are_codes(profile: Profile) -> bool:
    """Return whether a mix of numbers and strings is categorical, not measurements with remarks."""
    words = _non_numbers(frozenset(profile.strings))
    if len(words) < 2 or 10 * (profile.words + profile.dates) < profile.cells:
        return False
    if (any if len(words) <= FEW else all)(map(NO_CODE.fullmatch, words)):
        return False
    are_measured = (
        not profile.whole
        or profile.points
        or len(profile.strings) - len(words) > FEW + 2 * len(words)
    )
    return not are_measured or len(words) > FEW or all(map(_CODE.match, words))


@lru_cache(256)
def _non_numbers(strings: frozenset[str]) -> list[str]:
    """Return the strings that are not numbers. The columns of a wide table often have the same."""
    return list(compress(strings, ~describe_numbers(to_texts([*strings])).is_number))


def _date_form(column: Column) -> str | None:
    """Return the specified format if it fits, else the first date's format, or None."""
    profile, said = column.profile, column.said.form or ""
    text = profile.first.get("date", ("", ""))[1]
    if said == SERIAL and not (text or column.said.why):
        return said
    is_refuted = {"%m": profile.day_first, "%d": profile.month_first}.get(said[:2])
    cells = [cell for _, cell in profile.first.values()]
    if "%" in said and not is_refuted and (fits(said, cells) or not (text or column.said.why)):
        return said
    known = said[:2] == "%d" if said[:2] in ("%d", "%m") else "." in text
    counted = profile.day_first or profile.month_first
    day_first = profile.day_first > profile.month_first if counted else known
    return form_of(text, day_first=day_first) or None


def is_doubtful_date(plan: ColumnPlan, profile: Profile) -> bool:
    """Return whether no cell shows if the day or the month comes first."""
    is_month_first = (plan.form or "").startswith(("%m/%d/", "%m-%d-"))
    return is_month_first and not (profile.day_first or profile.month_first)


# --- numbers ---
def _numbers(column: Column) -> ColumnPlan:
    """Return the plan of a numeric column in any notation."""
    if column.said.kind is None and not column.named and (form := _counted_form(column)):
        return column.plan("date", f"its numbers are times ({form})", form=form)
    plan = plan_numbers(column)
    if plan is None:
        return _words(column)
    _refuse_marks(column)
    return plan


def plan_numbers(column: Column) -> ColumnPlan | None:
    """Return the format and unit of a column of numbers, or None if they are codes like 1A, 2B."""
    profile, units = column.profile, _units(column)
    if len(units) > 1:
        are_codes = all(map(_LETTERED.fullmatch, profile.strings))
        are_phrases = len(units) > FEW or any(len(unit) > 7 or " " in unit for unit in units)
        if (are_codes or are_phrases) and not (column.said.kind == "number" or column.named):
            return None
        raise column.cell_error(
            "written",
            f"which has numbers in {units[0]!r} and in {units[1]!r}",
            f"write them in one unit; if they are categories, train with {column.say('word')}",
        )
    form = form_of_numbers(column)
    why = "all cells are numbers"
    if form:
        why += (
            ", with decimal commas"
            if form == COMMA
            else f", written as {profile.first['written'][1]!r}"
        )
    return column.plan("number", why, form=form, unit=units[0] if units else None)


def _counted_form(column: Column) -> str | None:
    """Return the format of numbers that are timestamps (20240131, Excel or Unix time), or None."""
    low, high = column.profile.extent
    declared = column.said.kind == "date"
    stamp = STAMPS.get(len(f"{low:.0f}")) if column.profile.stamps and high < 10 * low else None
    is_named = any(names.fullmatch(column.name.strip()) for names in (_CLOCK, _DATED, _PERIOD))
    if stamp and (stamp == "%Y%m%d" or declared or is_named):
        return stamp
    if 20_000 <= low <= high <= 80_000 and (declared or _DATED.fullmatch(column.name.strip())):
        return SERIAL
    if declared or is_clock(column.name):
        for form, unit in (("seconds", 1), ("milliseconds", 1e3), ("microseconds", 1e6)):
            if 3e8 * unit <= low <= high <= 4e9 * unit:  # 1979 to 2096
                return f"{form} since 1970-01-01"
    return None


def may_be_days(name: str, profile: Profile) -> bool:
    """Return whether a column may hold Excel's day numbers for the years 2000 to 2049."""
    low, high = profile.extent
    is_likely = is_clock(name) or (profile.whole and profile.cells >= _SOME)
    return is_likely and profile.plain == profile.cells and _DAYS[0] <= low < high <= _DAYS[1]


def is_clock(name: str) -> bool:
    """Return whether a column name suggests Unix timestamps."""
    return _CLOCK.fullmatch(name.strip()) is not None


def _units(column: Column) -> list[str]:
    """Return the distinct units of a numeric column. With multipliers (5K) it is `SCALED`.

    Raises:
        DataError: A letter may be something other than a unit, or only some numbers have the unit.
    """
    profile, said = column.profile, column.said
    written = sorted(unit for unit in profile.units if unit)
    units = sorted({unit.removeprefix(TIMES) for unit in written})
    has_letters = any(unit.startswith(TIMES) for unit in written)
    # In a trained model's plan (`why` is set), the letters are multipliers unless they are the unit
    if has_letters and (said.unit == SCALED or (said.why and said.form and said.unit not in units)):
        bare = {unit[2:] if unit[0] == TIMES else unit for unit in written}
        return sorted(bare - {""}) or [SCALED]
    may_scale = has_letters and all(len(unit) == 2 and unit[0] == TIMES for unit in written)
    is_partial = "" in profile.units or (profile.plain and profile.extent != (0, 0))
    is_partial = (
        is_partial and len(units) == 1 and (units == ["%"] or not _MONEY.fullmatch(units[0]))
    )
    text = profile.first.get("written", ("", ""))[1]
    what = "only some numbers have a unit" if is_partial else ""
    if len(units) == 1 and re.fullmatch(r"\d+[A-Za-c]", text) and not profile.points:
        what = "the letter may be a unit or part of a code"
    if len(units) == 1 and units[0].lstrip("°º ") in ("S", "W") and profile.bounds[1] <= 180:
        what = "the letter may be a unit, or mean south or west, which needs a minus sign"
    what = "the letters may be multipliers or units" if may_scale else what
    if what and (said.kind != "number" or len(units) > 1):
        cells = [text, *(cell for cell in sorted(profile.strings) if cell.endswith(units[-1]))][:2]
        cells += [profile.first["plain"][1]] if profile.plain else []
        choices = [f"{column.say('scaled')} if 5K is 5000"] * may_scale
        choices += [f"{column.say('number')} to drop the unit {units[0]}"] * (len(units) == 1)
        raise column.cell_error(
            "written",
            f"and in cells such as {', '.join(map(repr, dict.fromkeys(cells)))} {what}",
            f"add {', '.join(choices)}, or {column.say('word')} if they are categories",
        )
    return units


def form_of_numbers(column: Column) -> str | None:
    """Return a column's number format, or None for plain numbers.

    Raises:
        DataError: A point or comma could be either the decimal mark or a thousands separator.
    """
    profile = column.profile
    forms = _possible_forms(column) if profile.written or profile.grouped else {POINT}
    if len(forms) > 1:
        raise column.cell_error(
            "written" if profile.written else "grouped",
            "and it is unclear whether the column has decimal commas or decimal points",
            f"add {column.say('comma')} if 1.234,5 is a number, or {column.say('point')} if "
            "1,234.5 is one",
        )
    return COMMA if COMMA in forms else POINT if profile.written else None


def _possible_forms(column: Column) -> set[str]:
    """Return the number formats that agree with the user, the column's cells and the table."""
    profile, said, (point, comma, separator) = column.profile, column.said, column.marks
    has_commas = "comma?" in profile.points
    if said.form in (POINT, COMMA) and not said.why:
        return {said.form}
    if proven := _proven(profile):
        return proven
    if not (has_commas or profile.grouped or "point?" in profile.points):
        return {POINT}
    if said.form in (POINT, COMMA) and (profile.written or not point):  # as in the training data
        return {said.form}
    if comma:
        return {POINT, COMMA} if point else {COMMA}
    if separator == "," or (point and separator != ";"):
        return {POINT}
    is_uniform = profile.grouped in (0, profile.cells)  # false for 1.234 beside 345
    are_decimals = separator == " " or (separator != ";" and is_uniform)
    return {POINT} if not has_commas and (point or said.why or are_decimals) else {POINT, COMMA}


def _refuse_marks(column: Column) -> None:
    """Reject an obvious sentinel value such as -999, unless the user specifies what it means."""
    profile = column.profile
    mark, sure = profile.sentinel or (0.0, False)
    if sure and column.said.kind != "number" and not column.said.missing:
        raise column.error(
            f"the column {column.name!r} has {mark:g}, far from all its other numbers: "
            "this outlier may be a code for missing data",
            f"if it means a missing value, add --missing-value {mark:g}, or for this column only "
            f"{column.say(f'{mark:g}', '--missing-value')}; if it is data, add "
            f"{column.say('number')}",
        )


def no_number(column: Column) -> DataError:
    """Return the error for the first non-numeric cell of a numeric column."""
    profile = column.profile
    kind = next(kind for kind in ("word", "date", "gap") if kind in profile.first)
    text = profile.first[kind][1]
    numbers = profile.plain + profile.written
    remedy = (
        f"correct that cell: {numbers} of {profile.cells} values in this column are numbers; or "
        f"add {column.say(text, '--missing-value')} if it means a missing value, or "
        f"{column.say('word')} if these are categories; {_NO_DATA}"
    )
    if not numbers:
        remedy = "the column must hold numbers, or true and false, but none of its cells does"
    return column.cell_error(kind, "which is not a number", remedy)


# --- words ---
def _words(column: Column) -> ColumnPlan:
    """Return the plan of a string column: one-hot encoded, an id, or ignored."""
    profile, said = column.profile, column.said
    words = tuple(sorted(profile.strings))
    if _are_signs(profile):
        words = tuple(sorted({*words, "-"}))
    elif said.kind == "class" and not profile.plain + profile.written:
        words = tuple(sorted({*words, *filter(None, profile.gaps)}))
    wanted = said.kind is not None or column.named
    if said.words:
        return column.plan("word", "its categories are known", words=said.words)
    if wanted and len(words) <= MOST:
        _refuse_word_or_gap(column)
        return column.plan("word", "as requested", words=words)
    if wanted:
        raise column.error(
            f"the column {column.name!r} is not a number and holds more than {MOST} different "
            "values, too many for one-hot encoding",
            f"ignore it with {column.say('drop')}, or merge rare categories",
        )
    if profile.unique and profile.cells >= 5:
        return column.plan("id", "each row has a different string")
    if len(words) > MOST:
        long = profile.length > 40 * profile.words
        return column.plan("text" if long else "drop", f"it has more than {MOST} different words")
    if profile.missing > profile.cells and not _are_signs(profile):
        return column.plan("drop", "most of its cells are empty")
    _refuse_word_or_gap(column)
    return column.plan("word", f"it has {len(words)} different words", words=words)


def _refuse_word_or_gap(column: Column) -> None:
    """Reject cells such as "None" among categories, which may be a category or missing."""
    spelled = sorted(_WORD_OR_GAP.intersection(column.profile.gaps))
    if spelled and column.said.kind != "class" and not _are_signs(column.profile):
        raise column.cell_error(
            f"gap {spelled[0]}",
            "which may be a category or missing",
            f"add {column.say('class')} if it is a category, or "
            f"{column.say(spelled[0], '--missing-value')} and --missing mean if it is missing",
        )


# --- labels ---
def _label(column: Column) -> ColumnPlan:
    """Return the plan of a label column: a continuous target, class indices or class names."""
    profile, said = column.profile, column.said.kind
    numbers = profile.plain + profile.written
    if said == "word" or not numbers or (said == "class" and numbers < profile.cells):
        return _classes(column)
    if "infinite" in profile.first:
        remedy = "correct that label, or remove that line"
        raise column.cell_error("infinite", "which is a label that is not finite", remedy)
    if numbers < profile.cells:
        (number, example) = profile.first.get("plain") or profile.first["written"]
        (word, other) = profile.first.get("word") or profile.first["date"]
        raise column.error(
            f"the label column {column.name!r} mixes numbers ({number}: {example!r}) and words "
            f"({word}: {other!r})",
            f"repair these lines; if all values are class names, add {column.say('word')}; add "
            f"{column.say(other, '--missing-value')} if it means a missing value; {_NO_DATA}",
        )
    units = [unit for unit in profile.units if not unit.startswith(TIMES)]
    are_codes = not all(map(_MONEY.fullmatch, units)) and len(profile.strings) <= FEW
    if (said is None and are_codes) or (said == "class" and profile.written):
        return _classes(column)
    if said == "class":
        return _numbered_classes(column)
    is_grouped = profile.grouped and form_of_numbers(column) == COMMA
    if said == "number" or profile.written or not profile.whole or is_grouped:
        return _numbers(column._replace(named=True))
    _refuse_marks(column)
    low, high = profile.extent
    if max(high, -low) >= 2.0**63:
        raise column.error(
            f"the label column {column.name!r} holds numbers too large for a class",
            f"number the classes from 0; for a continuous target, add {column.say('number')}",
        )
    if why := _why_continuous(profile):
        return column.plan("number", why)
    if low < 0:  # -1 and 1
        return _numbered_classes(column)
    return column.plan("class", "it has few different integers")


def _classes(column: Column) -> ColumnPlan:
    """Return the plan of a label column of class names. Strings like "NA" count as classes."""
    profile = column.profile
    words = {*profile.strings, *(text for text in profile.gaps if text)}
    if len(words) > MAX_CLASSES:
        raise column.error(
            f"the label column {column.name!r} has more than {MAX_CLASSES:,} different words",
            MessageText("name another column with ", Option("--label")),
        )
    return column.plan("class", f"{len(words)} different words", words=tuple(sorted(words)))


def _numbered_classes(column: Column) -> ColumnPlan:
    """Return the plan of an integer label: class indices if they are 0..n-1, else class names."""
    values, said = column.profile.values, column.said
    # A trained model's plan (`why` is set) fixes the numbering, whichever classes this file has.
    are_indices = not said.words if said.why else values == list(range(len(values)))
    if are_indices:
        return column.plan("class", "as requested")
    words = tuple(f"{value:.0f}" if value == round(value) else f"{value:g}" for value in values)
    typed = tuple(sorted(column.profile.strings, key=float))
    return column.plan("class", "as requested", words=typed or words)


def _why_continuous(profile: Profile) -> str:
    """Return the reason that integer labels are not classes, or "" if they may be."""
    different = len(profile.values)
    if different > profile.limit or (different > FEW and 5 * different > profile.cells):
        return f"it has {different:,} different whole numbers in {profile.cells:,} rows"
    low, high = profile.extent
    if low < 0 and different > 2:
        return "some of its numbers are below 0"
    if high >= max(SPARSE, 10 * different):
        return f"it has {different:,} different whole numbers up to {high:,.0f}"
    return ""
