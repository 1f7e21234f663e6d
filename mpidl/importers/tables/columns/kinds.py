"""Infers the type of a table column from all of its cells, unless the user specifies it."""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterable
from functools import lru_cache
from itertools import compress
from typing import Any, NamedTuple

import numpy as np

from mpidl.base.messages import MessageText, Option
from mpidl.data.schema.categories import (
    ANY_CASE,
    EXACT_CASE,
    find_case_twins,
    match_spelling,
    merge_spellings,
)
from mpidl.data.schema.field import MAX_CLASSES
from mpidl.data.schema.plan import ColumnPlan, Kind
from mpidl.data.schema.plan_options import SCALED, SERIAL, write_option
from mpidl.data.sources.questions import join_messages, suggest_option
from mpidl.errors import DataError, Reason, with_reason
from mpidl.importers.common.labels import ORDINARY_WORDS, advise_on_twins, refuse_gap_as_class
from mpidl.importers.tables.arrays import to_texts
from mpidl.importers.tables.columns.dates import STAMPS, fits, form_of
from mpidl.importers.tables.columns.names import unit_in
from mpidl.importers.tables.columns.profile import (
    COMMA,
    COUNTED,
    PLAIN,
    POINT,
    TIMES,
    Profile,
    describe_numbers,
)
from mpidl.importers.tables.source import cell_error

MAX_ONE_HOT = 100  # maximum number of categories for one-hot encoding
FEW = 20  # this many distinct integers may be classes regardless of the number of rows
SPARSE = 1000  # integer labels above this are classes only if a tenth of the integers occur
_BAD_FLAG = -9.99e-29  # Sea-Bird's instruments write it for a missing value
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
_LISTED = 8  # maximum number of strings that an error offers to read as missing values
_EVEN = 12  # a label with more distinct integers may be a measurement with mostly unused values
_CLASSES = re.compile(r"(?i)class|label|categor|cluster|code|species|(type|[ _-]id|^id)$")
_TARGET = re.compile(r"(?i)y|targets?|column\d+")  # names that fit classes and measurements
_BOOLEANS = {"true", "false"}
_MONEY = re.compile(r"[A-Z]{0,3}[$€£¥₹₩₽₪₫₺฿₴%]|[A-Z]{3}|")
_CODE = re.compile(r"[A-Z]+\W?\d")  # E11.9, A/5
_LETTERED = re.compile(r"\d+([A-Za-z]|st|nd|rd|th)?")  # codes such as 1A, 3M or 2nd
_FILE_NAME = re.compile(r"\d+([_-]\S*)?\.[A-Za-z]{2}\w*|\d+_[A-Za-z]\S*")  # 17.jpg, 1_frontal
_NO_DATA = (
    "skip lines that hold no data with --skip-rows N (and --header-row N for the line with the "
    "names), --skip-footer N or --comment PREFIX"
)
_FORTRAN_EXPONENT = re.compile(r"[-+]?\d?\.\d+[-+]\d{3}")  # 1.5-105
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
    for profile, specified in columns:
        marks |= {specified.form} if specified.form and not specified.why else _proven(profile)
    return DecimalMarks(POINT in marks, COMMA in marks, separator)


def _proven(profile: Profile) -> set[str]:
    """Return the decimal marks that a numeric column proves: 1,5 proves one, but 1,234 does not."""
    point, comma = profile.pointed or "point" in profile.points, "comma" in profile.points
    return set() if profile.words else {form for form, n in ((POINT, point), (COMMA, comma)) if n}


class Column(NamedTuple):
    """The inputs for inferring the type of one column.

    Attributes:
        profile: Statistics over all cells.
        specified: The plan from the user or a trained model.
        named: Whether the user or a trained model names the column as a feature.
        marks: The decimal marks of the whole table.
        imputes: Whether missing values are allowed.
        has_nulls: Whether the format has nulls, so that "NA" among strings is only a string.
    """

    name: str
    profile: Profile
    specified: ColumnPlan = ColumnPlan()
    is_label: bool = False
    named: bool = False
    where: str = ""
    marks: DecimalMarks = DecimalMarks()
    imputes: bool = False
    has_nulls: bool = False

    def error(self, what: str, remedy: str) -> DataError:
        return DataError(what, file=self.where, column=self.name, remedy=remedy)

    def cell_error(self, kind: str, what: str, remedy: str) -> DataError:
        """Return the error for the first cell of a `kind` in `Profile.first`."""
        return cell_error(self.profile.first[kind], self.name, self.where, what, remedy)

    def say(self, word: str, option: str = "--read") -> str:
        """Return the command-line argument that applies the keyword `word` to this column."""
        return write_option(option, self.name, word)

    def suggest(self, word: str, option: str = "--read") -> MessageText:
        """Return the argument of `say`, marked as the suggested answer to an error."""
        return suggest_option(self.say(word, option))

    def otherwise(self, *, is_suggested: bool) -> str:
        """Return the remedy for cells that are not numbers: make them categories, or drop them."""
        option = self.suggest if is_suggested else self.say
        if self.is_label or len(self.profile.strings) <= MAX_ONE_HOT:
            return option("word") + " if these are categories"
        return "" if self.named else option("drop") + " to ignore the column"

    def plan(self, kind: Kind, why: str, unit: str | None = None, **more: Any) -> ColumnPlan:
        """Return a plan for this column, with the user's unit and missing values."""
        unit, missing = self.specified.unit or unit, self.specified.missing
        return ColumnPlan(kind, unit=unit, missing=missing, why=why, **more)


def decide(column: Column) -> ColumnPlan:
    """Return the plan of a column.

    Raises:
        DataError: The cells contradict the specified type, or only the user can resolve the type.
            The message names the first such cell and the deciding option.
    """
    profile, specified = column.profile, column.specified.kind
    if specified in ("drop", "text", "id", "date"):
        form = _date_form(column) or (_counted_form(column) if specified == "date" else None)
        return column.plan(specified, "as requested", form=form or None)
    if not (profile.cells or profile.gaps.keys() & {*column.specified.words}):
        return column.plan("drop", "it has no values")
    if column.is_label:
        return _label(column)
    if specified is None and not column.named and is_row_index(column.name):
        return column.plan("drop", "it is a row index")
    is_named_id = specified is None and not column.named and _ID.fullmatch(column.name)
    if is_named_id and not _has_fractions(profile):
        return column.plan("id", "its name denotes an id")
    if specified in ("word", "class"):
        return _words(column)
    if profile.plain + profile.written == profile.cells and not _are_signs(profile):
        return _numbers(column)
    if profile.strings and {text.lower() for text in profile.strings} <= _BOOLEANS:
        return column.plan("number", "its cells are true or false", words=("False", "True"))
    if specified == "number":
        raise no_number(column)
    if profile.dates == profile.cells:
        return column.plan("date", "all cells are dates or times", form=_date_form(column))
    if (profile.plain or profile.written) and not _are_codes(profile):
        raise no_number(column)
    return _words(column)


def _has_fractions(profile: Profile) -> bool:
    """Return whether a column holds measurements, and not ids such as 1.1 beside 1.10."""
    if profile.whole or profile.plain < profile.cells:
        return False
    spellings = {text.rstrip("0") for text in profile.strings if "." in text}
    return len(spellings) == sum("." in text for text in profile.strings)


def is_id(name: str, specified: ColumnPlan) -> bool:
    """Return whether a column identifies samples, by its plan or its name."""
    return specified.kind == "id" or (specified.kind is None and _ID.fullmatch(name) is not None)


def is_row_index(name: str) -> bool:
    """Return whether a column has the name under which pandas writes an unnamed index."""
    return _NUMBERED.fullmatch(name) is not None


def gaps_of(profile: Profile, plan: ColumnPlan) -> int:
    """Return the number of missing cells. A string like "NA" does not count if it is a category."""
    return sum(cells for text, cells in profile.gaps.items() if text not in plan.words)


def _are_signs(profile: Profile) -> bool:
    """Return whether "-" is a category next to "+", as for DNA strands, and not missing."""
    others = "".join(profile.strings)
    return profile.gaps.get("-", 0) > 0 and "+" in others and not re.search(r"\w", others)


def _are_levels(profile: Profile) -> bool:
    """Return whether a column repeats a few strings, such as the ranges "1-2" and "3 or more"."""
    words = _non_numbers(frozenset(profile.strings))
    if not 0 < len(profile.strings) <= min(max(FEW, 2 * len(words)), profile.cells / 3):
        return False
    are_limits = bool(words) and all(map(NO_CODE.fullmatch, words))
    return not are_limits and sum(not re.fullmatch(PLAIN, text) for text in profile.strings) > 1


def _are_codes(profile: Profile) -> bool:
    """Return whether a mix of numbers and strings is categorical, not measurements with remarks."""
    words = _non_numbers(frozenset(profile.strings))
    if 10 * (profile.words + profile.dates) < profile.cells:
        return False
    if _are_levels(profile):
        return True
    if len(words) < 2 or (any if len(words) <= FEW else all)(map(NO_CODE.fullmatch, words)):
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
    profile, specified = column.profile, column.specified.form or ""
    text = profile.first.get("date", ("", ""))[1]
    if specified == SERIAL and not (text or column.specified.why):
        return specified
    is_refuted = {"%m": profile.day_first, "%d": profile.month_first}.get(specified[:2])
    cells = [cell for _, cell in profile.first.values()]
    accepts_any = not (text or column.specified.why)
    if "%" in specified and not is_refuted and (fits(specified, cells) or accepts_any):
        return specified
    known = specified[:2] == "%d" if specified[:2] in ("%d", "%m") else "." in text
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
    if column.specified.kind is None and not column.named and (form := _counted_form(column)):
        return column.plan("date", f"its numbers are times ({form})", form=form)
    plan = plan_numbers(column)
    if plan is None:
        return _words(column)
    _refuse_marks(column)
    return plan


def plan_numbers(column: Column) -> ColumnPlan | None:
    """Return the format and unit of a column of numbers, or None if they are codes like 1A, 2B."""
    profile = column.profile
    first = profile.first.get("written", ("", ""))[1]
    if column.specified.kind is None and _FILE_NAME.fullmatch(first):
        return None
    units = _units(column)
    if len(units) > 1:
        are_codes = all(map(_LETTERED.fullmatch, profile.strings))
        are_phrases = len(units) > FEW or any(len(unit) > 7 or " " in unit for unit in units)
        are_categories = are_codes or are_phrases or _are_levels(profile)
        if are_categories and not (column.specified.kind == "number" or column.named):
            return None
        raise column.cell_error(
            "written",
            f"which has numbers in {units[0]!r} and in {units[1]!r}",
            _either("write them in one unit", _add(column.otherwise(is_suggested=True))),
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
    declared = column.specified.kind == "date"
    stamp = STAMPS.get(len(f"{low:.0f}")) if column.profile.stamps and high < 10 * low else None
    if stamp and (stamp == "%Y%m%d" or declared or is_dated(column.name)):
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


def is_dated(name: str) -> bool:
    """Return whether a column name suggests dates or periods."""
    return any(names.fullmatch(name.strip()) for names in (_CLOCK, _DATED, _PERIOD))


def is_clock(name: str) -> bool:
    """Return whether a column name suggests Unix timestamps."""
    return _CLOCK.fullmatch(name.strip()) is not None


def _units(column: Column) -> list[str]:
    """Return the distinct units of a numeric column. With multipliers (5K) it is `SCALED`.

    Raises:
        DataError: Percentages are mixed with fractions, degrees may need a minus sign, a letter may
            be a unit or a multiplier, or a number ends in a fraction such as ½.
    """
    profile, specified = column.profile, column.specified
    written = sorted(unit for unit in profile.units if unit)
    units = sorted({unit.removeprefix(TIMES) for unit in written})
    are_letters = [unit.startswith(TIMES) for unit in written]
    # In a trained model's plan (`why` is set), the letters are multipliers unless they are the unit
    is_scaled = specified.unit == SCALED or (
        specified.why and specified.form and specified.unit not in units
    )
    may_scale = all(are_letters) and all(len(unit) == 2 for unit in written)
    is_unit = len(units) == 1 and (specified.kind == "number" or units[0] == unit_in(column.name))
    if not specified.why and any(unit[0].isnumeric() for unit in units):
        otherwise = _add(column.otherwise(is_suggested=True))
        raise column.cell_error(
            "written", "which is not a valid number", _either("write it in decimals", otherwise)
        )
    has_one_letter = may_scale and len(profile.units) == len(units) == 1 and not profile.plain
    if has_one_letter and not (is_scaled or is_unit):
        unit = column.suggest("number") + " if it is a unit"
        remedy = _add(unit, f"{column.say('scaled')} if it is a multiplier")
        raise column.cell_error("written", f"and {units[0]} may be a unit or a multiplier", remedy)
    if any(are_letters) and (is_scaled or (may_scale and not is_unit)):
        bare = {unit[2:] if unit[0] == TIMES else unit for unit in written}
        return sorted(bare - {""}) or [SCALED]
    if is_unit or len(units) != 1:
        return units
    low, high = profile.extent
    if units == ["%"] and 0 < max(-low, high) <= 1:
        what = f"and {profile.first['plain'][1]!r} without a percent sign, which may be a fraction"
    elif re.fullmatch("[°º] ?[SW]", units[0]):
        what = "which may be a coordinate that needs a minus sign"
    else:
        return units
    number = column.suggest("number") + f" to drop the unit {units[0]}"
    raise column.cell_error("written", what, _add(number, column.otherwise(is_suggested=False)))


def _either(*remedies: str) -> MessageText:
    return join_messages(", or ", filter(None, remedies))


def _add(*choices: str) -> str:
    """Return the remedy that offers the non-empty `choices`, or "" if there are none."""
    return "add " + _either(*choices) if any(choices) else ""


def form_of_numbers(column: Column) -> str | None:
    """Return a column's number format, or None for plain numbers.

    Raises:
        DataError: A point or comma could be either the decimal mark or a thousands separator.
    """
    profile = column.profile
    forms = _possible_forms(column) if profile.written or profile.grouped else {POINT}
    if len(_proven(profile)) > 1:
        what = "and the column has both decimal commas and decimal points"
        remedy = _either("use one decimal mark", _add(column.otherwise(is_suggested=True)))
        raise column.cell_error("written", what, remedy)
    if len(forms) > 1:
        comma = column.suggest("comma") + " if 1.234,5 is a number"
        raise column.cell_error(
            "written" if profile.written else "grouped",
            "and it is unclear whether the column has decimal commas or decimal points",
            _add(comma, f"{column.say('point')} if 1,234.5 is one"),
        )
    return COMMA if COMMA in forms else POINT if profile.written else None


def _possible_forms(column: Column) -> set[str]:
    """Return the number formats that agree with the user, the column's cells and the table."""
    profile, specified, (point, comma, separator) = column.profile, column.specified, column.marks
    has_commas = "comma?" in profile.points
    if specified.form in (POINT, COMMA) and not specified.why:
        return {specified.form}
    if proven := _proven(profile):
        return proven
    if not (has_commas or profile.grouped or "point?" in profile.points):
        return {POINT}
    if specified.form in (POINT, COMMA) and (profile.written or not point):
        return {specified.form}  # as in the training data
    if comma:
        return {POINT, COMMA} if point else {COMMA}
    if separator == "," or (point and separator != ";"):
        return {POINT}
    is_uniform = profile.grouped in (0, profile.cells)  # false for 1.234 beside 345
    are_decimals = separator == " " or (is_uniform and separator != ";")
    if not has_commas and (point or specified.why or are_decimals):
        return {POINT}
    return {POINT, COMMA}


def _refuse_marks(column: Column) -> None:
    """Reject an obvious sentinel value such as -999, unless the user specifies what it means."""
    profile = column.profile
    mark, sure = profile.sentinel or (0.0, False)
    if not sure and math.isclose(profile.low, _BAD_FLAG, rel_tol=1e-6):
        mark, sure = _BAD_FLAG, True
    are_codes = 0 < mark < 1e20 and profile.whole and _CLASSES.search(column.name)
    if (
        sure
        and not are_codes
        and column.specified.kind != "number"
        and not column.specified.missing
    ):
        raise column.error(
            f"the column {column.name!r} has {mark:g}, far from all its other numbers: "
            "this outlier may be a code for missing data",
            _add(
                column.suggest(f"{mark:g}", "--missing-value") + " if it means a missing value",
                f"{column.say('number')} if it is data",
            ),
        )


def no_number(column: Column) -> DataError:
    """Return the error for the first non-numeric cell of a numeric column."""
    profile = column.profile
    kind = next(kind for kind in ("word", "date", "gap") if kind in profile.first)
    numbers = profile.plain + profile.written
    remedy: str = "the column must hold numbers, or true and false, but none of its cells does"
    if _FORTRAN_EXPONENT.fullmatch(profile.first[kind][1].strip()):
        remedy = (
            "Fortran omits the E of a three-digit exponent; insert it, as with "
            r"sed -E 's/(\.[0-9]+)([-+][0-9]{3})/\1E\2/g'"
        )
    elif numbers:
        remedy = (
            f"correct that cell: {numbers} of {profile.cells} values in this column are numbers; "
            "or "
        ) + _gaps_or_words(column, profile.first[kind][1])
    error = column.cell_error(kind, "which is not a number", remedy)
    return with_reason(Reason.BAD_SAMPLE, error) if numbers else error


def _gaps_or_words(column: Column, first: str) -> str:
    """Return the remedy for strings among numbers, of which `first` comes first in the file."""
    profile = column.profile
    words = sorted({first, *_non_numbers(frozenset(profile.strings))})
    gaps: str = ""
    if len(words) <= _LISTED and not any("=" in word for word in words):  # "=" ends the name
        are_repeated = len(profile.strings) <= FEW and 10 * profile.words >= profile.cells
        option = column.say if are_repeated else column.suggest
        gaps = join_messages(" ", (option(word, "--missing-value") for word in words))
        gaps += " for missing values"
    is_suggested = not gaps or are_repeated
    return _either(_add(gaps, column.otherwise(is_suggested=is_suggested)), _NO_DATA)


# --- words ---
def _words(column: Column) -> ColumnPlan:
    """Return the plan of a string column: one-hot encoded, an id, or ignored."""
    profile, specified = column.profile, column.specified
    spelled = _gaps_as_categories(column)
    words = tuple(sorted({*merge_spellings(profile.strings, _case_rule(column)), *spelled}))
    wanted = specified.kind is not None or column.named
    if specified.words:
        why = "its categories are known"
        return column.plan("word", why, words=specified.words, form=_case_rule(column))
    if wanted and len(words) <= MAX_ONE_HOT:
        _refuse_word_or_gap(column, words)
        return _plan_categories(column, "word", "as requested", words)
    if wanted:
        raise column.error(
            f"the column {column.name!r} is not a number and holds more than {MAX_ONE_HOT} "
            "different values, too many for one-hot encoding",
            _either("merge rare categories", _add(column.otherwise(is_suggested=True))),
        )
    if profile.unique and profile.cells >= 5:
        return column.plan("id", "each row has a different string")
    if len(words) > MAX_ONE_HOT:
        long = profile.length > 40 * profile.words
        return column.plan(
            "text" if long else "drop", f"it has more than {MAX_ONE_HOT} different words"
        )
    if profile.missing > profile.cells and not spelled:
        text = max(profile.gaps, key=profile.gaps.__getitem__)
        what = f"missing values ({text!r})" if text else "missing" if specified.missing else "empty"
        return column.plan("drop", f"most of its cells are {what}")
    _refuse_word_or_gap(column, words)
    return _plan_categories(column, "word", f"it has {len(words)} different words", words)


def _case_rule(column: Column) -> str | None:
    form = column.specified.form
    return form if form in (ANY_CASE, EXACT_CASE) else None


def _plan_categories(column: Column, kind: Kind, why: str, words: Collection[str]) -> ColumnPlan:
    """Return a plan with these categories, unless only letter case tells two new ones apart."""
    form = _case_rule(column)
    if not (form or column.specified.words) and (twins := find_case_twins(words)):
        raise column.error(
            f"the column {column.name!r} has {twins[0]!r} and {twins[1]!r}, which may be one "
            "category or two",
            advise_on_twins(column.name),
        )
    return column.plan(kind, why, words=tuple(sorted(words)), form=form)


def class_spellings(profile: Profile) -> set[str]:
    """Return the spellings of missing values that `--read NAME=class` turns into categories."""
    if not profile.plain + profile.written:
        return set(filter(None, profile.gaps))
    return _WORD_OR_GAP.intersection(profile.gaps if profile.plain < profile.cells else ())


def _gaps_as_categories(column: Column) -> set[str]:
    """Return the spellings of missing values that are categories in this column."""
    profile = column.profile
    if _are_signs(profile):
        return {"-"}
    if column.specified.kind == "class" or column.has_nulls:
        return class_spellings(profile)
    # Programs write NaN or nan. Among other strings in upper case, NAN is a code.
    spelled = ORDINARY_WORDS & class_spellings(profile)
    if "NAN" in profile.gaps and all(map(str.isupper, profile.strings)):
        spelled.add("NAN")
    for text in _WORD_OR_GAP & class_spellings(profile):
        is_majority = 2 * profile.gaps[text] > profile.cells + profile.missing
        if is_majority and (column.imputes or len(profile.gaps) == 1) and not column.specified.kind:
            spelled.add(text)
    return spelled


def _refuse_word_or_gap(column: Column, words: Collection[str]) -> None:
    """Reject cells such as "None" among categories, unless missing values are allowed."""
    spelled = sorted((_WORD_OR_GAP & class_spellings(column.profile)).difference(words))
    if spelled and not column.imputes:
        category = column.suggest("class") + " if it is a category"
        remedy = _add(category, "--missing mean if it is a missing value")
        raise column.cell_error(f"gap {spelled[0]}", "which may be a category or missing", remedy)


# --- labels ---
def _label(column: Column) -> ColumnPlan:
    """Return the plan of a label column: a continuous target, class indices or class names."""
    profile, specified = column.profile, column.specified.kind
    numbers = profile.plain + profile.written
    has_fractions = any(value % 1 for value in profile.values)
    if specified == "word" and has_fractions and not profile.strings:  # a column of floats
        return _numbered_classes(column)
    has_words = numbers < profile.cells and specified != "number"
    are_names = specified == "class" or (not profile.plain and _are_codes(profile))  # 2seater, van
    if specified == "word" or not numbers or (has_words and are_names):
        return _classes(column)
    if "infinite" in profile.first:
        infinity = column.say(profile.first["infinite"][1], "--missing-value")
        remedy = f"correct that label; if it means a missing label, add {infinity} --skip-unlabeled"
        raise column.cell_error("infinite", "which is a label that is not finite", remedy)
    if numbers < profile.cells:
        (number, example) = profile.first.get("plain") or profile.first["written"]
        (word, other) = profile.first.get("word") or profile.first["date"]
        raise column.error(
            f"the label column {column.name!r} mixes numbers ({number}: {example!r}) and words "
            f"({word}: {other!r})",
            "repair these lines; or " + _gaps_or_words(column, other),
        )
    units = [unit for unit in profile.units if not unit.startswith(TIMES)]
    are_codes = not all(map(_MONEY.fullmatch, units)) and len(profile.strings) <= FEW
    if (specified is None and are_codes) or (specified == "class" and profile.written):
        return _classes(column)
    if specified == "class":
        return _numbered_classes(column)
    is_grouped = profile.grouped and form_of_numbers(column) == COMMA
    if specified == "number" or profile.written or not profile.whole or is_grouped:
        return _numbers(column._replace(named=True))
    _refuse_marks(column)
    low, high = profile.extent
    if max(high, -low) >= 2.0**63:
        raise column.error(
            f"the label column {column.name!r} holds numbers too large for a class",
            "number the classes from 0; for a continuous target, add " + column.suggest("number"),
        )
    if why := _why_continuous(profile):
        return column.plan("number", why)
    if low < 0:  # -1 and 1
        return _numbered_classes(column)
    return column.plan("class", "it has few different integers")


def _classes(column: Column) -> ColumnPlan:
    """Return the plan of a label column of class names. With a given type, "NA" is one."""
    profile = column.profile
    words = merge_spellings(profile.strings, _case_rule(column))
    if known := column.specified.words:
        words = set(map(match_spelling(known, _case_rule(column)), profile.strings))
    spelled = set(filter(None, profile.gaps))
    if not (_are_signs(profile) or column.has_nulls):
        refuse_gap_as_class(spelled, column.name, column.specified.kind, column.where)
    words |= spelled
    if len(words) > MAX_CLASSES:
        raise column.error(
            f"the label column {column.name!r} has more than {MAX_CLASSES:,} different words",
            MessageText("name another column with ", Option("--label")),
        )
    return _plan_categories(column, "class", f"{len(words)} different words", words)


def _numbered_classes(column: Column) -> ColumnPlan:
    """Return the plan of an integer label: class indices if they are 0..n-1, else class names."""
    values, specified = column.profile.values, column.specified
    # A trained model's plan (`why` is set) fixes the numbering, whichever classes this file has.
    are_indices = not specified.words if specified.why else values == list(range(len(values)))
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


def why_measured(name: str, profile: Profile, *, in_series: bool) -> str:
    """Return the reason that a label, whose integers could be classes, is a measurement, or "".

    Class indices have no gaps, and each has several rows. Measurements have rare extreme values,
    and may start far from 0 or rise in even steps.
    """
    count, (low, high) = len(profile.values), profile.extent
    if count <= _EVEN or _CLASSES.search(name):
        return ""
    rows = np.array([*profile.counts.values()] if count <= COUNTED else [profile.cells / count])
    is_balanced = 5 * rows.min() >= rows.mean()
    if 2 * count <= high and not (is_balanced and 2 * low > high):  # else codes such as 301 to 331
        steps = (high - low) / np.gcd.reduce(np.diff(profile.values).astype(np.int64))
        if 2 * count > steps or np.mean(rows < 3) >= 0.25:
            return f"only {count:,} of the integers from 0 to {high:,.0f} occur"
    is_many = count > FEW if in_series else count > MAX_ONE_HOT and not _TARGET.fullmatch(name)
    are_indices = low <= 1 and high - low < count and is_balanced
    return f"it has {count:,} different integers" if is_many and not are_indices else ""
