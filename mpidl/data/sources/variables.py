"""Which variables of a dataset with named dimensions are fields, and along which lie samples."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
from msgspec import structs
from numpy.typing import NDArray

from mpidl.data.schema.packing import Marks, Packing, note_ignored_marks
from mpidl.data.schema.plan import OPEN, ArrayPlan, Axis, ReadingPlan, SeriesPlan
from mpidl.data.schema.reference import ASIDE, UNPACKED, Reference
from mpidl.data.sources.axes import (
    SAID,
    auxiliary,
    find_dimension,
    name_axes,
    read_axes,
    sample_axis,
)
from mpidl.data.sources.source import LABEL_NAMES, Roles
from mpidl.errors import DataError
from mpidl.messages import MessageText, Option
from mpidl.options import Section

DAY = 86400.0
_SECONDS = {
    "microsecond": 1e-6,
    "millisecond": 1e-3,
    "msec": 1e-3,
    "s": 1.0,
    "sec": 1.0,
    "second": 1.0,
    "min": 60.0,
    "minute": 60.0,
    "h": 3600.0,
    "hr": 3600.0,
    "hour": 3600.0,
    "d": DAY,
    "day": DAY,
    "week": 7 * DAY,
    "common_year": 365 * DAY,
    "month": 365.242198781 / 12 * DAY,  # as UDUNITS has it
    "year": 365.242198781 * DAY,
}
_SINCE = re.compile(
    r"(\w+)\s+since\s+(-?\d{1,4})-(\d{1,2})-(\d{1,2})"
    r"(?:[T\s]+(\d{1,2}):(\d{1,2})(?::(\d+\.?\d*))?)?"
)
_MONTHS = (0, 31, 59, 90, 120, 151, 181, 212, 243, 273, 304, 334)  # days before each, in 365


def to_seconds(numbers: NDArray[Any], units: str, calendar: str) -> NDArray[np.float64]:
    """Times as seconds since 1970 in their own calendar; numbers without such units as they are.

    Args:
        numbers: (n,) of a time coordinate.
        units: Unit and start, such as "hours since 2000-01-01".
        calendar: Its name in the conventions; empty: the usual one.
    """
    found = _SINCE.match(units.strip())
    exact = numbers.astype(np.float64)
    unit = _SECONDS.get(found[1].lower().removesuffix("s") or "s") if found else None
    if found is None or unit is None:
        return exact
    year, month, day = (int(found[place]) for place in (2, 3, 4))
    clock = [float(found[place] or 0) for place in (5, 6, 7)]
    start = _days(year, month, day, calendar.lower()) * DAY
    return start + clock[0] * 3600 + clock[1] * 60 + clock[2] + exact * unit


def _days(year: int, month: int, day: int, calendar: str) -> int:
    """Days from the beginning of 1970 in a calendar."""
    month = min(max(month, 1), 12)
    if calendar == "360_day":
        return (year - 1970) * 360 + (month - 1) * 30 + day - 1
    if calendar in ("noleap", "365_day"):
        return (year - 1970) * 365 + _MONTHS[month - 1] + day - 1
    first = np.datetime64(f"{max(year, 0):04d}-{month:02d}-01", "D")
    return int(first.astype(np.int64)) + day - 1


# Attributes of a variable
_AGREE = ("units", "standard_name", "cell_methods", "grid_mapping", "calendar", "positive")
_GLOBAL = ("crs", "projection")
_REFERENCE = ("calendar", "positive", "crs")
_SHOWN = 8  # names in a note


class VariableOptions(Section, frozen=True):
    """How to read variables.

    Attributes:
        dim: The dimension of the samples (default: that of time or samples).
        variables: Names of the variables to read, separated by commas (default: those of --feature
            and --label; without features all that have the dimension of the samples).
    """

    dim: str | None = None
    variables: str | None = None


@dataclass(frozen=True)
class ChosenVariables:
    """What is read of datasets.

    Attributes:
        names: Names of the variables that are read.
        dim: The dimension of the samples; None: each dataset is one sample.
        plans: What the axes of the variables are.
        whole: Those of `names` whose whole numbers stay what they are: labels, and what a model
            knows as packed numbers.
        notes: What was left out, for people.
        said: By the user, or a trained model.
        packed: Variables whose numbers a model knows as they are stored.
        ranges: Whether numbers outside `valid_range`, `valid_min` and `valid_max` are missing.
        static: Features without the dimension `dim`, which are repeated for each sample.
    """

    names: tuple[str, ...]
    dim: str | None
    plans: Mapping[str, ArrayPlan]
    whole: frozenset[str] = frozenset()
    notes: tuple[str, ...] = ()
    said: ReadingPlan = field(default=OPEN)
    packed: frozenset[str] = frozenset()
    ranges: bool = True
    static: tuple[str, ...] = ()

    def packing(self, dataset: Any, name: str) -> Packing:
        """What the numbers of a variable stand for in one dataset."""
        packing = packing_of(dataset[name], self.said.missing_in(name)).kept(name in self.packed)
        return packing if self.ranges else replace(packing, marks=Marks(packing.marks.values))


def choose_variables(
    dataset: Any, path: Path, roles: Roles, options: VariableOptions
) -> ChosenVariables:
    """What to read.

    Args:
        dataset: The `xarray.Dataset` of the first file.
        roles: What the user, or a trained model, names.
        options: Which variables, and along which dimension.

    Raises:
        DataError: A variable is missing.
    """
    wanted = [name.strip() for name in (options.variables or "").split(",") if name.strip()]
    if not wanted and roles.features:
        wanted = [*roles.features, *roles.labels]
    for name in wanted:
        if name not in dataset:
            raise _no_variable(path, dataset, name)
    described = {
        str(name): (tuple(map(str, each.dims)), {**each.encoding, **each.attrs})
        for name, each in dataset.variables.items()
    }
    beside = auxiliary(described)
    usual = wanted or [
        str(name)
        for name in dataset
        if name not in beside and roles.plan.array(str(name)).kind != "drop"
    ]
    plans = {}
    for name in usual:
        dimensions = [find_dimension(dim, described) for dim in described[name][0]]
        said = read_axes(name, len(dimensions), roles.plan, str(path))
        plans[name] = said or name_axes(dimensions)
    dim = options.dim or _trained_dimension(dataset, plans, roles)
    dim = dim or _sample_dimension(dataset, plans, path)
    fitting = [n for n in usual if dataset[n].dims and dim in (None, *dataset[n].dims)]
    inputs = (*roles.features, *roles.known) if fitting and dim is not None else ()
    static = tuple(name for name in usual if name in inputs and name not in fitting)
    names = tuple(wanted or [name for name in usual if name in (*fitting, *static)])
    plans = {name: _along(plans[name], dataset[name].dims, dim) for name in names}
    plans |= {n: structs.replace(plans[n], axes=("sample", *plans[n].axes)) for n in static}
    packed = frozenset(name for name, known in roles.known.items() if "scale_factor" in known)
    whole = packed | {name for name in names if _is_label(name, roles)}
    notes = _left_out(dataset, usual, names, dim)
    if static and not roles.known:
        notes += (f"repeated for each sample, without the dimension {dim!r}: {', '.join(static)}",)
    if not options.dim and not roles.known:
        notes += _doubtful_samples(dataset, plans, dim)
    ranges = not roles.training.unplanned
    notes += () if ranges else _ignored_ranges(dataset, names)
    return ChosenVariables(names, dim, plans, whole, notes, roles.plan, packed, ranges, static)


def _ignored_ranges(dataset: Any, names: Sequence[str]) -> tuple[str, ...]:
    """Return a note for each variable with a valid range."""
    marks = {name: packing_of(dataset[name]).marks for name in names}
    limits = {name: Marks((), mark.low, mark.high) for name, mark in marks.items()}
    return tuple(note_ignored_marks(name, mark) for name, mark in limits.items() if mark != Marks())


def _trained_dimension(dataset: Any, plans: Mapping[str, ArrayPlan], roles: Roles) -> str | None:
    """Return the sample dimension if the file has the axis order of a model's training data."""
    for name, shape in roles.training.features.items():
        if name not in plans or plans[name].why == SAID or not dataset[name].dims:
            continue
        dims, stored = dataset[name].dims, roles.plan.array(name).axes
        # Releases without reading plans took the first dimension unless --dim named another.
        if roles.training.unplanned and sorted(dataset[name].shape[1:]) == sorted(shape):
            return str(dims[0])
        place = sample_axis(stored) if len(stored) == len(dims) else None
        if place is not None and _along(plans[name], dims, dims[place]).axes == stored:
            return str(dims[place])
    return None


def _is_label(name: str, roles: Roles) -> bool:
    if roles.labels or roles.plan.array(name).role:
        return name in roles.labels or roles.plan.array(name).role == "label"
    return name.lower() in LABEL_NAMES


def _sample_dimension(dataset: Any, plans: Mapping[str, ArrayPlan], path: Path) -> str | None:
    """The dimension of time or samples; None: there is none, but of a map."""
    dimensions = {name: tuple(map(str, dataset[name].dims)) for name in plans}
    if not any(dimensions.values()):
        raise DataError(
            "has no variable with dimensions",
            file=path,
            remedy="check the file, or --variables",
        )
    places = {name: sample_axis(plan.axes) for name, plan in plans.items() if plan.axes}
    found = [(name, place) for name, place in places.items() if place is not None]
    # one that something names before one that nothing does
    found.sort(key=lambda one: plans[one[0]].axes[one[1]] == "other")
    return dimensions[found[0][0]][found[0][1]] if found else None


def _along(plan: ArrayPlan, dims: Sequence[Any], dim: str | None) -> ArrayPlan:
    """The plan with the samples along `dim`."""
    if dim not in dims or sample_axis(plan.axes) == list(dims).index(dim):
        return plan
    axes: list[Axis] = ["other" if axis == "sample" else axis for axis in plan.axes]
    axes[list(dims).index(dim)] = "sample"
    return structs.replace(plan, axes=tuple(axes))


def _left_out(
    dataset: Any, usual: Sequence[str], names: Sequence[str], dim: str | None
) -> tuple[str, ...]:
    """Notes on variables that have no samples, or are one."""
    if dim is None:
        one = ", ".join(map(repr, names[:_SHOWN]))
        return (f"{one}: no time and no samples: the file is one sample (--dim names others)",)
    others = [name for name in usual if name not in names and dataset[name].dims]
    more = f" and {len(others) - _SHOWN} others" if len(others) > _SHOWN else ""
    shown = ", ".join(others[:_SHOWN]) + more
    what = f"left out, without the dimension {dim!r} of the samples: {shown}"
    return (f"{what} (--feature keeps a static field)",) if others else ()


def _doubtful_samples(
    dataset: Any, plans: Mapping[str, ArrayPlan], dim: str | None
) -> tuple[str, ...]:
    """A note where nothing says that samples lie along a dimension, or where time does, too."""
    for name, plan in plans.items():
        dims = [str(each) for each in dataset[name].dims]
        if dim not in dims or plan.why == SAID:
            continue
        axis = plan.axes[dims.index(dim)]
        if axis == "other":
            return (
                f"samples lie along {dim!r}, as it is the first dimension and nothing in the file "
                "says what it is (--dim names another)",
            )
        if axis == "sample" and "time" in plan.axes:
            time = dims[plan.axes.index("time")]
            return (
                f"samples lie along {dim!r}, and each holds all of {time!r} (--dim {time}: the "
                "other way round)",
            )
    return ()


def _no_variable(path: Path, dataset: Any, name: str) -> DataError:
    return DataError(
        f"has no variable {name!r}, only {', '.join(map(str, dataset))}",
        file=path,
        column=name,
        remedy=MessageText(
            "name another with ", Option("--feature"), ", ", Option("--label"), " or --variables"
        ),
    )


def check_variables(
    reference: tuple[Path, Any], compared: tuple[Path, Any], chosen: ChosenVariables
) -> None:
    """Refuse a file that lacks variables, or whose units, grid or reference system are others.

    Args:
        reference: The first file, and its dataset.
        compared: Another one, or the same.

    Raises:
        DataError: It does; the message names it.
    """
    _check(*compared, chosen)
    (first, one), (path, other) = reference, compared
    for name in chosen.names:
        wanted, found = (_described(each, name, chosen) for each in (one, other))
        for key in sorted({*wanted, *found}):
            if wanted.get(key) != found.get(key):
                raise DataError(
                    f"variable {name!r} has the {key} {found.get(key)}, but {wanted.get(key)} in "
                    f"{first}",
                    file=path,
                    column=name,
                    remedy="convert the files to the same units and grid, or shard them separately",
                )
        for axis in one[name].dims:
            grids = [_grid(each[axis]) for each in (one, other) if axis in each[name].coords]
            if axis != chosen.dim and (len(grids) == 1 or (grids and not np.array_equal(*grids))):
                raise DataError(
                    f"the grid {axis!r} of variable {name!r} differs from that in {first}",
                    file=path,
                    column=name,
                    remedy="interpolate the files to one grid, or shard them separately",
                )


def _grid(coordinate: Any) -> Any:
    """The values of a coordinate."""
    return packing_of(coordinate).decode(np.ascontiguousarray(coordinate.values))


def _check(path: Path, dataset: Any, chosen: ChosenVariables) -> None:
    """Refuse variables that are missing, without samples, or no numbers."""
    dim = chosen.dim
    if dim is not None and dim not in dataset.dims:
        raise DataError(
            f"has no dimension {dim!r}, only {', '.join(map(str, dataset.dims))}",
            file=path,
            option="--dim",
            remedy="name the dimension of the samples with --dim",
        )
    for name in chosen.names:
        if name not in dataset:
            raise _no_variable(path, dataset, name)
        if (dim not in (None, *dataset[name].dims) and name not in chosen.static) or not (
            dataset[name].dtype.kind in "biuf" or holds_words(dataset[name])
        ):
            raise DataError(
                f"variable {name!r} is {dataset[name].dtype}{list(dataset[name].dims)}: samples "
                f"are numbers, or one word each, with the dimension {dim!r}",
                file=path,
                column=name,
                remedy="name the variables with --variables, their dimension with --dim",
            )


def holds_words(variable: Any) -> bool:
    """Whether each sample has one text, as names of classes are."""
    return len(variable.dims) == 1 and variable.dtype.kind in "SUOT"


def packing_of(variable: Any, missing: Sequence[str] = ()) -> Packing:
    """What the numbers of a variable stand for.

    Args:
        variable: An `xarray.DataArray` with its numbers as they are stored.
        missing: What the user calls missing.
    """
    unwritten = variable.encoding.get("unwritten")
    return Packing.of(variable.dtype, variable.attrs, unwritten=unwritten, missing=missing)


def beside(dataset: Any, name: str, dim: str | None) -> NDArray[Any]:
    """What `Source.values` gives: times in seconds since 1970, words as codes.

    Raises:
        KeyError: The dataset has no variable of this name with one value for each sample.
    """
    if name not in dataset.variables or dim is None or dataset[name].dims != (dim,):
        raise KeyError(name)
    variable = dataset[name]
    if holds_words(variable):
        digests = (hashlib.sha256(str(word).encode()).digest() for word in variable.values.tolist())
        return np.array([int.from_bytes(one[:8], "big", signed=True) for one in digests])
    numbers = packing_of(variable).decode(np.ascontiguousarray(variable.values))
    said = {key: str(variable.attrs.get(key, "")) for key in ("units", "calendar")}
    return to_seconds(numbers, said["units"], said["calendar"])


def series_of(dataset: Any, chosen: ChosenVariables) -> SeriesPlan | None:
    """What orders the samples, where they lie along a coordinate of time."""
    dim, said = chosen.dim, chosen.said.series
    is_time = any(
        plan.axes[list(dataset[name].dims).index(dim)] == "time"
        for name, plan in chosen.plans.items()
        if dim is not None and plan.axes and name not in chosen.static
    )
    if (said is not None and said.order) or not is_time or dim not in dataset.coords:
        return said
    return structs.replace(
        said or SeriesPlan(), order=(dim,), why=f"{dim} is the coordinate of time"
    )


def _described(dataset: Any, name: str, chosen: ChosenVariables) -> dict[str, str]:
    """What must be the same in all files of a variable, in words."""
    variable = dataset[name]
    found = {f"attribute {key!r}": repr(variable.attrs.get(key)) for key in _AGREE}
    # xarray moves this one where it decodes it
    mapping = variable.attrs.get("grid_mapping", variable.encoding.get("grid_mapping"))
    found["attribute 'grid_mapping'"] = repr(mapping)
    if mapping in dataset.variables:
        attributes = dataset[mapping].attrs
        for key in sorted(attributes):
            found[f"attribute {key!r} of {mapping!r}"] = repr(attributes[key])
    for key in _GLOBAL:
        found[f"global attribute {key!r}"] = repr(dataset.attrs.get(key))
    found["sizes"] = str({key: s for key, s in variable.sizes.items() if key != chosen.dim})
    packing = chosen.packing(dataset, name)
    if holds_words(variable):
        return found | {"dtype": "words"}
    if packing.stays_whole(label=name in chosen.whole):
        found["missing values"] = str(packing.marks)
    values = packing.decode(np.empty(0, packing.stored), whole=name in chosen.whole)
    return found | {"dtype": str(values.dtype)}


def reference_of(dataset: Any, name: str, *, packed: bool = False) -> Reference:
    """What the numbers of a variable refer to, as a manifest keeps it."""
    variable = dataset[name]
    keys = (*_REFERENCE, *UNPACKED) if packed else _REFERENCE
    said = _plain({key: variable.attrs.get(key) for key in keys})
    said |= {f"{key} of the file": v for key, v in _plain(dataset.attrs).items() if key in _GLOBAL}
    mapping = variable.attrs.get("grid_mapping", variable.encoding.get("grid_mapping"))
    if mapping in dataset.variables:
        found = _plain(dataset[mapping].attrs)
        said |= {f"{key} of the grid": v for key, v in found.items() if key not in ASIDE}
    return said


def _plain(attributes: Mapping[str, Any]) -> dict[str, float | str]:
    """Those that are one number or a text."""
    single = {key: value for key, value in attributes.items() if np.ndim(value) == 0}
    return {
        key: value if isinstance(value, str) else float(value)
        for key, value in single.items()
        if isinstance(value, str) or np.asarray(value).dtype.kind in "biuf"
    }
