"""The planner of `mpidl shard` and `mpidl index`: opens files, cuts windows and splits samples."""

from __future__ import annotations

import math
import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from msgspec import structs
from numpy.typing import NDArray

from mpidl.comm.context import Context, together
from mpidl.data.schema.field import check_projections
from mpidl.data.schema.manifest import Manifest
from mpidl.data.schema.plan import OPEN, GapRule, ReadingPlan, SeriesPlan
from mpidl.data.schema.plan_options import write_option
from mpidl.data.sources.axes import sample_axis
from mpidl.data.sources.layout.places import PLACE_NAMES
from mpidl.data.sources.questions import explain_unused
from mpidl.data.sources.selection import find_filled, labeled_only, narrowed, subset
from mpidl.data.sources.source import Source, name_files, reject_repeated_files
from mpidl.data.storage.described.origins_file import find_grids
from mpidl.errors import ConfigError, DataError
from mpidl.importers.common.aligning import (
    align_source,
    check_step,
    require_one_order,
)
from mpidl.importers.common.row_ids import require_same_ids
from mpidl.importers.common.samples import pad_ragged
from mpidl.importers.common.series.gaps import can_insert
from mpidl.importers.common.series.runs import ROWS_AS_STEPS
from mpidl.importers.common.series.trajectories import as_time_steps, find_time_axes
from mpidl.importers.common.series.windows import Windows, cut_series, require_forecast
from mpidl.importers.formats import open_source
from mpidl.importers.planning.dated import find_thinning, select_samples
from mpidl.importers.planning.grid_label import reject_grid_label
from mpidl.importers.planning.matching import (
    find_earlier,
    fit_to,
    load_earlier,
    options_like,
    with_classes_of,
)
from mpidl.importers.planning.recall import open_as_planned, with_file_plan
from mpidl.importers.planning.series_checks import check_snapshots, check_windows
from mpidl.importers.planning.split_choice import SplitChoice, refuse_split_names

ALL_ROWS = (0, None)
OpenCode = Callable[[dict[str, Any]], Source]  # takes the arguments of `open_source`
SAMPLE_AXES = {"sample", "time", *PLACE_NAMES}


@dataclass(frozen=True)
class SampleChoice:
    """The options that define the samples of a dataset; see `mpidl shard`.

    Attributes:
        features: Names, paths or patterns of the features; inferred if empty.
        labels: Names, paths or patterns of the labels; recognized by name if empty.
        plan: The types, axes and missing values that the user has declared.
        reading: Further arguments of `open_source`.
        rows: The (start, stop) range of samples or time steps over all files.
        missing: Allow missing feature values, to be imputed by the mean.
        skip_empty: Leave out the samples or time steps in which a field has no value.
        label_files: The files that hold the labels, if the others hold only the features.
        rows_as_steps: Count each row as one time step, whatever its time.
    """

    features: Sequence[str] = ()
    labels: Sequence[str] = ()
    plan: ReadingPlan = OPEN
    reading: Mapping[str, Any] = field(default_factory=dict)
    rows: tuple[int, int | None] = ALL_ROWS
    missing: bool = False
    frames: int | None = None
    ahead: int = 0
    stride: int = 0
    pad: float | None = None
    skip_unlabeled: bool = False
    like: Path | None = None
    split: SplitChoice = field(default_factory=SplitChoice)
    skip_empty: bool = field(default=False, kw_only=True)
    label_files: Sequence[Path] = field(default=(), kw_only=True)
    rows_as_steps: bool = field(default=False, kw_only=True)


def plan_samples(
    paths: Sequence[Path],
    choice: SampleChoice,
    context: Context | None,
    open_code: OpenCode | None = None,
) -> dict[str, Source]:
    """Return the samples of each split by its folder name, which is "" without splits. Collective.

    Args:
        open_code: Opens a Python dataset instead of `paths`.

    Raises:
        MpidlError: The files or the options are invalid.
    """
    with together(context, "reading the options"):
        planner = _Planner(paths, choice, open_code)
        choice.split.check()
    source = planner.open(context)
    with together(context, "cutting the series"):
        parts = {"": source}
        if source.parts and "part" not in choice.reading:
            if choice.split.text is not None:
                raise ConfigError(
                    f"the file is already split into {', '.join(source.parts)}",
                    option="--split",
                    remedy="omit --split, or select one part to split: --part train",
                )
            parts = {name: planner.open(None, part=name) for name in source.parts}
            first = parts[source.parts[0]]
            parts = {n: with_classes_of(part, first, planner.where) for n, part in parts.items()}
    masks = {name: planner.find_kept(part, context) for name, part in parts.items()}
    with together(context, "cutting the series"):
        parts = {name: planner.select(part, *masks[name]) for name, part in parts.items()}
    if choice.skip_unlabeled:
        parts = {name: labeled_only(part, planner.where, context) for name, part in parts.items()}
    if "" not in parts:
        return parts
    steps = partial(planner.as_steps, source)
    return choice.split.apply(parts[""], source, context, steps, choice.features)


class _Planner:
    def __init__(
        self, paths: Sequence[Path], choice: SampleChoice, open_code: OpenCode | None
    ) -> None:
        self.where = name_files(paths)
        self._paths = paths
        self._choice = choice
        self._open_code = open_code
        self._by_position = bool(choice.reading.get("by_position"))
        self._earlier: Manifest | None = load_earlier(choice.like) if choice.like else None
        options: dict[str, Any] = {
            "label": tuple(choice.labels),
            "features": tuple(choice.features),
            "missing": choice.missing,
            "unlabeled": choice.skip_unlabeled,
            "pads": choice.pad is not None,
            "plan": choice.plan,
        }
        self._specified = {key: value for key, value in options.items() if value}
        self._specified.update(choice.reading)
        given = dict(self._specified)
        if self._earlier is not None:
            given = options_like(self._earlier, given)
        self._known = Windows.known(given.get("known", {}).values(), given["plan"])
        self._windows: Windows | None
        if choice.frames is None and self._known:
            ahead = choice.ahead or self._known.ahead
            self._windows = self._known._replace(ahead=ahead, stride=choice.stride)
        else:
            self._windows = Windows.from_options(choice.frames, choice.ahead, choice.stride)
        if not choice.label_files:
            require_forecast({*choice.labels} & {*choice.features}, self._windows, self.where)
        if choice.rows_as_steps and choice.plan.skips_gaps:
            what = "cannot be combined with --skip-gaps"
            raise ConfigError(what, option=ROWS_AS_STEPS, remedy="omit one of the two")
        if self._windows is None:
            given["rows"] = choice.rows
        else:
            self._windows.check()
            given["plan"] = ReadingPlan(series=SeriesPlan()).with_words(given["plan"])
        is_picked = any(pick.dimension in SAMPLE_AXES for pick in choice.plan.picks)
        if is_picked or choice.skip_empty or (choice.rows != ALL_ROWS and "rows" not in given):
            given["trims"] = True
        self._given = given

    def open(self, context: Context | None, **more: str) -> Source:
        """Open the files, and pad their samples or fit them to an earlier dataset. Collective."""
        earlier = self._earlier
        pad = self._choice.pad
        given = self._given | more | {"context": context}
        if self._open_code is None and (column := self._choice.split.column):
            given["split_by"] = column
        if self._open_code is not None:
            source = self._open_code(given)
        elif self._choice.label_files:
            files = tuple(self._choice.label_files)
            source = narrowed(open_source(self._paths, **given, label_files=files))
        elif earlier is not None:
            source = open_as_planned(self._paths, given, self._specified, has_labels=True)
        else:
            source = narrowed(open_source(self._paths, **given))
        is_open = not ("features" in given or (source.plan or OPEN).columns or self._open_code)
        is_alone = all(field.role != "feature" for field in source.fields.values())
        if self._choice.ahead and self._choice.labels and is_open and is_alone:
            # A lone array is forecast from its own past, as a lone column is.
            self._given["features"] = self._specified["features"] = given["label"]
            return self.open(context, **more)
        with together(context, "padding the samples"):
            if source.places and len(self._paths) > 1:
                reject_repeated_files(source.places.blocks.paths)
            source = replace(source, notes=(*source.notes, *self._note_unused(source)))
            if not self._by_position and (context is None or context.is_root):
                require_same_ids(source, self._windows is not None)
            if not (self._choice.labels or self._choice.features or earlier or self._open_code):
                reject_grid_label(source, self._paths[0])
            if earlier is None:
                refuse_split_names(source, self._choice.plan, self._choice.features)
            if earlier is None and not self._by_position:
                require_one_order(source, self._choice.plan.picks)
            if pad is not None:
                self._check_padded_classes(source, pad)
                fields = earlier.fields if earlier else {}
                shapes = {name: field.shape for name, field in fields.items()}
                source = pad_ragged(source, pad, shapes, self._list_masked(source))
            if earlier is not None:
                source = fit_to(source, earlier, self.where)
                source = replace(source, notes=(*source.notes, *self._note_added(source, earlier)))
            specified = dict(self._specified)
            if self._choice.label_files:
                specified["label"] = ()
            return with_file_plan(source, specified, given["plan"].files, pad, self._windows)

    def _check_padded_classes(self, source: Source, pad: float) -> None:
        """Reject the padding of an integer label, which cannot be missing, unless it is meant."""
        for name in source.sizes if self._earlier is None and not math.isnan(pad) else ():
            field = source.fields[name]
            is_integer = "float" not in field.dtype and field.encoded != "text"
            if field.role == "label" and is_integer and not self._choice.plan.array(name).kind:
                raise DataError(
                    f"--pad would fill the label {name!r} with {pad:g}, which would count in the "
                    "loss and the scores",
                    file=self.where,
                    option="--pad",
                    remedy="for images and volumes, omit --pad, and 'mpidl init' chooses patches; "
                    "if the loss ignores this value, or it is a true label, add "
                    + write_option("--read", name, "class"),
                )

    def _list_masked(self, source: Source) -> list[str]:
        """Return the labels whose padding is missing, and no number as the user or --like says."""
        labels = [name for name, field in source.fields.items() if field.role == "label"]
        if self._earlier is not None:
            earlier = self._earlier.fields
            return [name for name in labels if name in earlier and earlier[name].present < 1]
        return [name for name in labels if self._choice.plan.array(name).kind != "number"]

    def _note_added(self, source: Source, earlier: Manifest) -> list[str]:
        """Name the features that the dataset of --like has not selected. Programs may read them."""
        files = earlier.plan.files if earlier.plan else None
        if files is None or not files.features or self._choice.features:
            return []
        features = (name for name, field in source.fields.items() if field.role == "feature")
        if not (added := [name for name in features if name not in files.shapes]):
            return []
        options = shlex.join(word for name in files.features for word in ("--feature", name))
        return [f"the dataset of --like lacks {', '.join(added)}; {options} leaves them out"]

    def _align_with_earlier(self, source: Source) -> Source:
        """Return the samples or time steps in the order of the dataset of --like."""
        like = self._choice.like
        if like is None or self._earlier is None or self._by_position:
            return source
        check_projections(source.fields, self._earlier.fields, self.where, str(like))
        grids = find_grids(find_earlier(like), self._earlier).fields
        steps = self.as_steps(source)
        aligns = bool(self._earlier.grids)
        picks = self._choice.plan.picks
        scalars = (field for field in self._earlier.fields.values() if not field.shape)
        classes = next((field.classes for field in scalars if field.role == "label"), None)
        return align_source(
            steps, grids, self.where, str(like), aligns=aligns, picks=picks, classes=classes
        )

    def as_steps(self, source: Source) -> Source:
        """Return the source with a sample for each time step, if windows are cut within samples."""
        return as_time_steps(source, self.where) if self._cuts_within_samples else source

    @property
    def _cuts_within_samples(self) -> bool:
        """Whether windows are cut along a time axis within the samples, if they have one."""
        series = self._choice.plan.series
        is_ordered_by_column = bool(series and series.order)
        return self._windows is not None and self._windows.within and not is_ordered_by_column

    def find_kept(
        self, source: Source, context: Context | None
    ) -> tuple[NDArray[np.bool_] | None, list[str]]:
        """Return the samples or steps that --sel and --skip-empty leave, and notes. Collective."""
        picks = [pick for pick in (source.plan or OPEN).picks if not pick.length]
        if not (picks or self._choice.skip_empty):
            return None, []
        with together(context, "selecting the samples"):
            steps = self.as_steps(source)
            is_kept = select_samples(source, steps, picks, self.where, self._choose_gap_rule(steps))
        if not self._choice.skip_empty:
            return is_kept, []
        numbers = np.flatnonzero(is_kept)
        is_kept[numbers] = find_filled(subset(steps, numbers), context)
        kind = "samples" if self._windows is None else "time steps, and their windows,"
        empty = len(numbers) - is_kept.sum()
        return is_kept, [f"skipped {empty:,} of {len(numbers):,} {kind} that lack all values"]

    def _choose_gap_rule(self, source: Source) -> GapRule:
        choice = self._choice
        earlier = self._known.gaps if self._known else None
        if choice.plan.skips_gaps:
            return "skip"
        if choice.rows_as_steps or earlier == "ignore":
            return "ignore"
        inserts = choice.missing or earlier == "insert"
        is_copied = not choice.reading.get("in_place")
        return "insert" if inserts and is_copied and can_insert(source) else "skip"

    def select(self, source: Source, is_kept: NDArray[np.bool_] | None, notes: list[str]) -> Source:
        """Select the rows, and cut them into windows if they are a time series."""
        choice = self._choice
        within = self._cuts_within_samples
        if notes:
            source = replace(source, notes=(*source.notes, *notes))
        has_trajectories = within and bool(find_time_axes(source))
        thinning = find_thinning(source, has_trajectories=has_trajectories)
        source = self._align_with_earlier(source)
        if source.plan is not None and is_kept is not None:  # new files have other samples
            picks = tuple(pick for pick in source.plan.picks if pick.length)
            source = replace(source, plan=structs.replace(source.plan, picks=picks))
        if self._windows is None:
            is_whole = choice.rows == ALL_ROWS and is_kept is None
            return source if is_whole else _select_rows(source, choice.rows, is_kept)
        labels: Sequence[str] | None = choice.labels
        is_inferred = choice.label_files and not choice.labels
        if self._known:  # the columns of the earlier dataset already include the label's past
            labels = None
        elif source.plan is not None and (len(labels or ()) == 1 or is_inferred):  # as in the file
            labels = source.plan.label_columns or choice.labels
        windows = self._windows._replace(
            within=within,
            gaps=self._choose_gap_rule(source),
            group=choice.split.group or self._windows.group,
            limits_loss=not choice.plan.skips_gaps,
        )
        is_consecutive = windows.frames > 1 or (windows.ahead and source.labels)
        if thinning and is_consecutive:
            windows = windows._replace(thinning=thinning, trained_step=0.0)
        cut = cut_series(
            source, windows, self.where, labels=labels, selected=choice.rows, is_kept=is_kept
        )
        if windows.gaps != "ignore":
            check_windows(self.as_steps(source), cut, windows.group, self.where)
        if (earlier := self._earlier) is not None and not self._by_position:
            check_step(cut, earlier.grids or None, earlier.plan, self.where, str(choice.like))
        return cut

    def _note_unused(self, source: Source) -> list[str]:
        """Reject options without an effect; return notes on --pad and on a guessed time axis."""
        choice = self._choice
        plan = source.plan or OPEN
        notes = []
        if choice.pad is not None and not (source.sizes or self._earlier):
            notes.append("--pad has no effect: all samples have the same shape")
        if choice.ahead and all(field.role != "label" for field in source.fields.values()):
            raise explain_unused("--ahead", "--label NAME")
        if self._windows is None:
            has_series = choice.plan.series and not (plan.columns or choice.plan.picks)
            unused = {"--skip-gaps": choice.plan.skips_gaps, ROWS_AS_STEPS: choice.rows_as_steps}
            unused["--read NAME=series or NAME=time"] = bool(has_series)
            for option in filter(unused.get, unused):
                raise explain_unused(option, "--frames N")
            return notes
        is_ordered = (plan.series and plan.series.order) or self._known or find_time_axes(source)
        is_confirmed = choice.plan.series or choice.rows_as_steps or "sample_per" in choice.reading
        # A file or a group that is held out whole cannot be a single step of a window.
        if not (is_ordered or is_confirmed or choice.split.group in ("file", "group")):
            check_snapshots(source, self.where)
        for name, array in () if is_ordered else plan.arrays.items():
            is_time = array.axes and array.axes[sample_axis(array.axes) or 0] == "time"
            if not is_time and name in source.fields and len(source.fields[name].shape) > 1:
                note = (
                    f"--frames takes each sample of {name!r} {source.fields[name].shape} for one "
                    "time step. --axes decides: as in time,y,x, or sample,time,y,x if each sample "
                    "is a trajectory"
                )
                return [*notes, note]
        return notes


def _select_rows(
    source: Source, rows: tuple[int, int | None], is_kept: NDArray[np.bool_] | None
) -> Source:
    selected = range(source.samples)[slice(*rows)]
    if not selected:
        raise DataError(
            f"the files hold {source.samples:,} samples, but --rows selects none of them: {rows}",
            where="",
            option="--rows",
            remedy="choose other --rows",
        )
    numbers = np.arange(selected.start, selected.stop)
    if is_kept is not None and not len(numbers := numbers[is_kept[numbers]]):
        what = f"the options leave none of the {source.samples:,} samples of the files"
        raise DataError(what, option="--sel", remedy="select more samples")
    return subset(source, numbers)
