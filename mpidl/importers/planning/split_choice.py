"""Chooses how to split a source: by fractions, classes, groups, time, or a column of names."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace

import numpy as np

from mpidl.comm.context import Context, together
from mpidl.data.schema.plan import OPEN, ReadingPlan, SeriesPlan
from mpidl.data.schema.plan_options import write_option
from mpidl.data.schema.ranges import Indices
from mpidl.data.sources.layout.places import PLACE_NAMES, TRAJECTORY
from mpidl.data.sources.questions import explain_unused
from mpidl.data.sources.selection import subset
from mpidl.data.sources.source import (
    Source,
    gather_ranks,
    is_place,
    name_files,
    rank_range,
    read_keys,
)
from mpidl.data.storage.described.slices import to_class_name
from mpidl.errors import ConfigError, DataError
from mpidl.importers.common.array_files import PARTS
from mpidl.importers.planning import split
from mpidl.importers.planning.dated import are_dates, assign_periods

DEFAULT_NAMES = "train,test"
COLUMN = "split"  # of a table beside HDF5 files, which applies without --split
MAX_SPLITS = 20
ENOUGH_GROUPS = 5  # HDF5 groups that stay whole, whatever the fractions
_FOLDER = re.compile(r"\w[\w -]{0,99}")
_FOLDERS = {word: name for name, words in PARTS.items() for word in words}


@dataclass(frozen=True)
class SplitChoice:
    """The options of a split.

    Attributes:
        text: The value of --split: fractions, dates, or the name of a column.
        shuffle: Whether the caller also uses the seed, to shuffle the samples.
    """

    text: str | None = None
    names: str = DEFAULT_NAMES
    stratify: bool = False
    group: str | None = None
    seed: int = 0
    shuffle: bool = False

    @property
    def _has_fractions(self) -> bool:
        if self.text is None or are_dates(self.text):
            return False
        return not re.fullmatch(r"/?[^\W\d][^,]*", self.text)

    @property
    def column(self) -> str:
        """The name of the column that decides the split, or ""."""
        if self._has_fractions or are_dates(self.text):
            return self.group or ""
        return self.text or ""

    def check(self) -> None:
        """Raise a `ConfigError` if the options conflict."""
        for option in () if self._has_fractions else ("stratify", "group"):
            if getattr(self, option):
                raise ConfigError(
                    f"--{option} works with --split only" + ", and fractions" * bool(self.text),
                    where="",
                    option=f"--{option}",
                    remedy="add --split 0.9,0.1, or omit the option",
                )
        if self.stratify and self.group is not None:
            remedy = "omit --stratify or --group"
            raise ConfigError("cannot be combined with --group", option="--stratify", remedy=remedy)
        if self._has_fractions:
            split.parse_split(self.text or "", self.names)

    def apply(
        self,
        source: Source,
        rows: Source,
        context: Context | None,
        steps: Callable[[], Source],
        features: Collection[str] = (),
    ) -> dict[str, Source]:
        """Return the samples of each split. Collective: the ranks read the classes in parallel.

        Args:
            rows: The source before its rows were selected or cut into windows.
            steps: Returns `rows` with a sample for each time step.
            features: The values of --feature.
        """
        notes: list[str] = []
        strata = _read_strata(source, context) if self.stratify else None
        with together(context, "splitting the samples"):
            if self._has_fractions:
                source, parts = self._divide(source, rows, strata, notes)
            elif are_dates(self.text):
                parts = self._divide_by_date(source, steps(), notes)
            else:
                if self.names != DEFAULT_NAMES:
                    raise explain_unused("--split-names", "fractions in --split")
                if self.seed and not self.shuffle:
                    raise explain_unused("--seed", "fractions in --split")
                parts = self._read_column(source, notes)
            notes += self._note_input(source, features)
            if self.group not in (None, *PLACE_NAMES) and (places := source.places):
                source = replace(source, places=replace(places, ids=(*places.ids, self.group)))
            source = replace(source, notes=(*source.notes, *notes)) if notes else source
            return {name: subset(source, numbers) for name, numbers in parts.items()} or {
                "": source
            }

    def _note_input(self, source: Source, features: Collection[str]) -> list[str]:
        """Return a note if the number or array that decides the split is also an input."""
        columns = (source.plan or OPEN).columns
        name = self.column
        used = (columns or source.fields).get(name) if name else None
        if used is None or used.role != "feature":
            return []
        # A dropped array is not read, so it could no longer decide the split.
        remedy = "add " + write_option("--read", name, "drop" if columns else "other")
        if name in features:
            remedy = "omit it from --feature"
        return [
            f"{name!r} decides the split, but is also an input, whose held-out values the model "
            f"never sees; to ignore it, {remedy}"
        ]

    def _divide(
        self, source: Source, rows: Source, strata: list[Indices] | None, notes: list[str]
    ) -> tuple[Source, dict[str, Indices]]:
        """Return the source with its groups, if it has any, and the samples of each split."""
        fractions = split.parse_split(self.text or "", self.names)
        places = source.places
        series = source.plan.series if source.plan else None
        group = self.group
        if (
            group is None
            and source.spans is not None
            and series
            and _has_trajectories(rows, series)
        ):
            key = "row" if "row" in series.by else TRAJECTORY
            if split.read_groups(source, key).max() + 1 >= len(fractions):
                group = key
                notes.append("each trajectory stays in one split")
        has_groups = bool(places and places.blocks.groups and places.blocks.rows.extent[1] > 1)
        is_random = group is None and source.spans is None and strata is None
        if is_random and has_groups and _can_hold_out_groups(source, fractions):
            group = "group"
            notes.append("each HDF5 group stays in one split; --group row divides them")
        if group is not None:
            groups = split.read_groups(source, group)
            parts = split.divide_groups(groups, fractions, self.seed)
            source = _with_groups(source, group, groups)
            if places is None or places.windows is None:
                return source, parts
            steps = np.arange(places.windows.numbers.max() + 1)
            if group in PLACE_NAMES and places.blocks.steps:
                return source, _without_leaks(source, parts, places.codes(group, steps), notes)
            keys = np.unique(read_keys(rows, group), return_inverse=True)[1]
            return source, _without_leaks(source, parts, keys[places.rows_of(steps)], notes)
        if source.spans is not None:
            return source, split.divide_series(source.spans, fractions)
        if has_groups:
            notes.append("the splits share groups; --group group keeps each group in one split")
        return source, split.divide(strata or [np.arange(source.samples)], fractions, self.seed)

    def _divide_by_date(
        self, source: Source, steps: Source, notes: list[str]
    ) -> dict[str, Indices]:
        text = self.text or ""
        names = split.parse_names(self.names, text.count(",") + 2)
        where = name_files(source.places.blocks.paths) if source.places else ""
        periods = assign_periods(steps, text, where)
        local = periods if source.numbers is None else periods[source.numbers]
        parts = {name: np.flatnonzero(local == number) for number, name in enumerate(names)}
        for name in (name for name, samples in parts.items() if not len(samples)):
            what = f"the split {name!r} is empty: no selected sample lies in its period"
            raise DataError(what, option="--split", remedy="choose other dates")
        return _without_leaks(source, parts, periods, notes, owners=np.arange(len(names)))

    def _read_column(self, source: Source, notes: list[str]) -> dict[str, Indices]:
        """Return the samples of each split that a column names; {} if there is no such column."""
        name = self.text or COLUMN
        places = source.places
        cells = None
        if places and places.column and (self.text or places.has_table):
            with suppress(KeyError):
                cells = places.column(name)
        if cells is None or places is None:
            if self.text is None:
                return {}
            what = f"--split is {name!r}, but must be fractions, or a column with names of splits"
            raise ConfigError(what, option="--split", remedy="write --split 0.9,0.1")
        distinct, codes = np.unique(cells, return_inverse=True)
        words = [to_class_name(w if isinstance(w, bytes) else str(w)) for w in distinct.tolist()]
        folders, merged = np.unique(
            [_FOLDERS.get(w.lower(), w) for w in words], return_inverse=True
        )
        odd = [word for word in words if word and not _FOLDER.fullmatch(word)]
        if odd or not any(words) or len(folders) > MAX_SPLITS:
            raise DataError(
                f"{name!r} must hold up to {MAX_SPLITS} names of splits, but has "
                + (repr(odd[0]) if odd else f"{sum(map(bool, words)):,}"),
                column=name,
                option="--split",
                remedy="use names such as train and test, or give fractions: --split 0.9,0.1",
            )
        keys = merged[codes][places.rows_of(np.arange(places.blocks.starts[-1]))]
        local = keys if source.numbers is None else keys[source.numbers]
        parts = {str(folders[key]): np.flatnonzero(local == key) for key in np.unique(local)}
        if len(omitted := parts.pop("", ())):
            notes.append(f"skipped {len(omitted):,} samples to which {name!r} assigns no split")
        if self.text is None:
            notes.append(f"the column {name!r} assigns the splits; --split overrides it")
        return _without_leaks(source, parts, keys, notes)


def refuse_split_names(source: Source, plan: ReadingPlan, features: Collection[str]) -> None:
    """Reject a column with the names of splits as an input, unless the user's options ask for it.

    Its test rows would otherwise be trained on.
    """
    for name, column in (source.plan or OPEN).columns.items():
        splits = {_FOLDERS.get(word.lower()) for word in column.words}
        is_open = not (name in features or plan.column(name).kind or plan.column(name).role)
        if column.role == "feature" and is_open and splits > {"train"} and None not in splits:
            raise DataError(
                f"the column {name!r} holds the names of splits, but would only be an input",
                column=name,
                option="--split",
                remedy=f"to split by it, use --split {shlex.quote(name)}; to ignore it, add "
                f"{write_option('--read', name, 'drop')}; to train on it, add "
                + write_option("--read", name, "word"),
            )


def _with_groups(source: Source, name: str, groups: Indices) -> Source:
    """Record the group of each sample by its source number, which later selections preserve."""
    if source.places is None:
        return source
    by_number = groups
    if source.numbers is not None:
        by_number = np.zeros(source.numbers.max() + 1, np.int64)
        by_number[source.numbers] = groups
    return replace(source, places=replace(source.places, grouped_by=name, groups=by_number))


def _can_hold_out_groups(source: Source, fractions: Mapping[str, float]) -> bool:
    """Return whether there are enough HDF5 groups to keep them whole, and they are no classes."""
    if not is_place(source, "group"):
        return False
    _, firsts, sizes = np.unique(read_keys(source, "group"), return_index=True, return_counts=True)
    least = min(ENOUGH_GROUPS, round(1 / min(fractions.values())))
    if len(firsts) < max(least, len(fractions)):
        return False
    for name, label in source.labels.items():
        if not label.shape and np.dtype(label.dtype).kind != "f":
            pairs = zip(firsts.tolist(), (firsts + sizes).tolist(), strict=True)
            classes = [np.unique(source.read_field(name, *pair)) for pair in pairs]
            if sum(map(len, classes)) == len(np.unique(np.concatenate(classes))) == len(classes):
                return False  # a held-out group would be a class that the model has never seen
    return True


def _has_trajectories(rows: Source, series: SeriesPlan) -> bool:
    """Return whether the series are the samples or the HDF5 groups of the files."""
    return series.within or (series.by == ("group",) and is_place(rows, "group"))


def _read_strata(source: Source, context: Context | None) -> list[Indices]:
    with together(context, "reading the classes"):
        if source.spans is not None:
            what = "a time series is split chronologically and cannot be stratified"
            raise ConfigError(what, option="--stratify", remedy="omit --stratify")
        local = rank_range(source.samples, context)
        classes = split.read_classes(source, local.start, local.stop)
    return split.by_class(np.concatenate(gather_ranks(context, classes, np.ndarray)))


def _without_leaks(
    source: Source,
    parts: Mapping[str, Indices],
    groups: Indices,
    notes: list[str],
    owners: Indices | None = None,
) -> dict[str, Indices]:
    """Drop the windows that hold a step of another split.

    Args:
        groups: The group of each source number.
        owners: The split of each group; by default that of the windows which end in it.
    """
    windows = source.places.windows if source.places else None
    if windows is None or source.numbers is None:
        return dict(parts)
    if owners is None:
        owners = np.full(groups.max() + 1, -1)  # a group in which no window ends has no split
        for number, samples in enumerate(parts.values()):
            owners[groups[source.numbers[samples]]] = number
    steps = owners[groups[windows.numbers]]
    stops = windows.positions(source.numbers) + 1
    kept = {}
    for number, (name, samples) in enumerate(parts.items()):
        foreign = np.append(0, np.cumsum((steps != number) & (steps >= 0)))
        ends = stops[samples]
        kept[name] = samples[foreign[ends + (windows.ahead or 0)] == foreign[ends - windows.frames]]
        if not len(kept[name]):
            what = f"the split {name!r} is empty: all its windows reach into another split"
            remedy = (
                "choose larger groups or fewer --frames; if the groups are separate runs, add "
                "--read NAME=series"
            )
            raise DataError(what, option="--split", remedy=remedy)
    if dropped := sum(map(len, parts.values())) - sum(map(len, kept.values())):
        notes.append(f"skipped {dropped:,} windows that reach into another split")
    return kept
