"""Infers the roles and dtypes of a dataset's fields, and computes their classes and statistics."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec
import numpy as np
from msgspec import UNSET
from numpy.typing import NDArray

from mpidl.base.log import logger
from mpidl.base.messages import MessageText, Option, Phrase, list_names
from mpidl.data.prepare.findings import (
    MAX_CHANNELS,
    ColumnSummary,
    find_sentinel_limits,
    find_suspect,
    list_levels,
    shorten,
)
from mpidl.data.schema.axes import MAP_AXES, channels_of, find_level_axes
from mpidl.data.schema.field import (
    MAX_CLASSES,
    Field,
    LevelMoments,
    Shape,
    Statistics,
    Suspect,
    has_overflowed,
    is_one_hot,
    plain_name,
)
from mpidl.data.schema.missing import advise_on_infinity, are_marks, stand_ins
from mpidl.data.schema.moments import Moments, find_unmarked_range, statistics_of
from mpidl.data.schema.plan import OPEN, ReadingPlan
from mpidl.data.schema.plan_options import advise_on_empty_classes, name_in_source, write_option
from mpidl.data.schema.ranges import Box
from mpidl.data.schema.sentinels import describe_suspect
from mpidl.data.schema.windows import past_name
from mpidl.data.sources.questions import IMPUTE, or_opener, suggest_option
from mpidl.data.sources.source import Source
from mpidl.errors import DataError

# A label with more classes must use a tenth of them; otherwise it holds years, postcodes or such
SPARSE_CLASSES = 1000
MANY = 20_000  # limit on the distinct label values that a rank tracks
MAX_IMPUTED = 1 << 17  # columns of a vector that each have their own mean
MAX_SEGMENTS = 1024  # bounds the moments that ranks exchange


@dataclass
class Tally:
    """One rank's running statistics of a field.

    Attributes:
        moments: Mean and variance of the current segment (a range of consecutive samples), if the
            field has statistics.
        segments: Moments of each finished segment, by segment index. They are merged in index
            order, so that rounding does not depend on which rank read which segment.
        missing: Number of NaN values.
        lowest: Minimum of an integer label, at most 0.
        highest: Maximum of an integer label; -1 before the first sample.
        values: Distinct values of an integer label, up to about `MANY`.
        extent: Minimum and maximum, ignoring common sentinel values.
        level_axes: The result of `find_level_axes`.
        levels: The moments and segments by these axes, if there are any.
        columns: The extremes and gaps of each column of `moments`.
    """

    moments: Moments | None = None
    missing: int = 0
    lowest: int = 0
    highest: int = -1
    values: set[int] = dataclasses.field(default_factory=set)
    extent: tuple[float, float] = (np.inf, -np.inf)
    segments: dict[int, Moments] = dataclasses.field(default_factory=dict)
    level_axes: tuple[int, ...] = ()
    levels: Tally | None = None
    columns: ColumnSummary | None = None

    @classmethod
    def of(cls, field: Field, *, imputes: bool = False) -> Tally:
        """Return an empty tally for a field. With `imputes`, a long vector has a mean by column."""
        is_imputed = imputes and field.role == "feature" and len(field.shape) == 1
        is_imputed = is_imputed and field.shape[0] <= MAX_IMPUTED
        channels = channels_of(field.shape, named=bool(field.columns) or is_imputed)
        if not has_statistics(field):
            return cls()
        tally = cls(Moments.empty(channels or 1), level_axes=tuple(find_level_axes(field)))
        if tally.level_axes:
            tally.levels = cls(Moments.empty(math.prod(field.shape[n] for n in tally.level_axes)))
        return tally

    def add(self, array: NDArray[Any], role: str, part: tuple[Shape, Box] | None = None) -> None:
        """Update the running statistics with an array of samples.

        Args:
            part: The shape of a whole sample and a box in it, if `array` has only that box.
        """
        if self.moments is not None:
            before = self.moments.count.copy()
            self.moments.add(array)
            gaps = array.size // len(before) - (self.moments.count - before)
            self.missing += int(gaps.sum())
            self._widen(array, gaps > 0)
            if self.levels is not None and (moments := self.levels.moments) is not None:
                axes = [axis + 1 for axis in self.level_axes]
                by_level = np.moveaxis(array, axes, range(len(axes)))
                if part is None:
                    moments.add(by_level.reshape(len(moments.mean), -1).T)
                else:
                    shape, box = part
                    numbers = np.arange(len(moments.mean)).reshape(
                        [shape[n] for n in self.level_axes]
                    )
                    levels = numbers[tuple(box[n] for n in self.level_axes)].ravel()
                    moments.add_channels(levels, by_level.reshape(len(levels), -1).T)
        elif role == "label" and array.size:
            self.lowest = min(self.lowest, int(array.min()))
            self.highest = max(self.highest, int(array.max()))
            if len(self.values) <= MANY:
                self.values.update(np.unique(array)[: MANY + 1].tolist())

    def finish_segment(self, number: int) -> None:
        """Store the moments accumulated so far under the index `number`, and start new moments."""
        if self.moments is not None:
            self.segments[number] = self.moments
            self.moments = Moments.empty(len(self.moments.mean))
        if self.levels is not None:
            self.levels.finish_segment(number)

    def _widen(self, array: NDArray[Any], has_gaps: NDArray[np.bool_]) -> None:
        """Update `columns` and `extent` with an array that `moments` already includes."""
        assert self.moments is not None
        low = np.tile(self.moments.smallest, (2, 1))
        high = np.tile(self.moments.largest, (2, 1))
        marked = np.flatnonzero(are_marks(low[0]) | are_marks(high[0]))
        levels = {}
        if len(marked) > MAX_CHANNELS:  # as in a map with a land mask
            low[1, marked], high[1, marked] = find_unmarked_range(array)
        else:
            for column in marked:
                values = array[..., column] if len(has_gaps) > 1 else array
                low[1, column], high[1, column] = find_unmarked_range(values)
                levels[int(column)] = list_levels(values)
        self.columns = ColumnSummary(low, high, has_gaps, levels).merged(self.columns)
        low, high = self.columns.low[1], self.columns.high[1]
        self.extent = (float(low.min()), float(high.max()))


def summarize_columns(tallies: Sequence[Tally]) -> ColumnSummary | None:
    """Return the merged `Tally.columns`; None if the field has no statistics."""
    merged = None
    for tally in tallies:
        if tally.columns is not None:
            merged = tally.columns.merged(merged)
            continue
        for moments in tally.segments.values():  # a stored tally may lack them
            low = np.array(np.broadcast_arrays(moments.smallest, tally.extent[0]))
            high = np.array(np.broadcast_arrays(moments.largest, tally.extent[1]))
            has_gaps = np.full(low.shape[1], tally.missing > 0)
            merged = ColumnSummary(low, high, has_gaps).merged(merged)
    return merged


def merge_tallies(tallies: Sequence[Tally]) -> Tally:
    """Return one tally with a single segment, from the finished tallies of consecutive samples."""
    merged = Tally(
        missing=sum(tally.missing for tally in tallies),
        lowest=min(tally.lowest for tally in tallies),
        highest=max(tally.highest for tally in tallies),
        values=set(sorted(set().union(*(tally.values for tally in tallies)))[: 2 * MANY]),
        extent=(min(t.extent[0] for t in tallies), max(t.extent[1] for t in tallies)),
        level_axes=tallies[0].level_axes,
        columns=summarize_columns(tallies),
    )
    for tally in tallies:
        for moments in _list_segments([tally]):
            merged.segments.setdefault(0, Moments.empty(len(moments.mean))).merge(moments)
    if levels := [tally.levels for tally in tallies if tally.levels]:
        merged.levels = merge_tallies(levels)
    return merged


def without_moments(tallies: Mapping[str, Tally]) -> dict[str, Tally]:
    """Return the tallies of another split, of which only the classes count."""
    return {name: dataclasses.replace(tally, segments={}) for name, tally in tallies.items()}


def local_segments(samples: int, step: int, rank: int, ranks: int) -> dict[int, tuple[int, int]]:
    """Split the samples into segments, and return the segments that one rank reads.

    The segment boundaries do not depend on the number of ranks.

    Args:
        step: Number of samples that are read at a time. Segments are at least about this long.

    Returns:
        The (start, stop) sample range of each segment, by segment index.
    """
    count = min(-(-samples // step), MAX_SEGMENTS)
    numbers = range(count * rank // ranks, count * (rank + 1) // ranks)
    return {n: (n * samples // count, (n + 1) * samples // count) for n in numbers}


def scan_blocks(
    segments: Mapping[int, tuple[int, int]], step: int, tallies: Collection[Tally]
) -> Iterator[tuple[int, int]]:
    """Yield the (start, stop) ranges of up to `step` samples that the caller adds to `tallies`.

    Each segment is finished in the tallies after its last block.
    """
    for number, (start, stop) in segments.items():
        for low in range(start, stop, step):
            yield low, min(low + step, stop)
        for tally in tallies:
            tally.finish_segment(number)


def has_statistics(field: Field) -> bool:
    """Return whether a field gets a mean and standard deviation; classes and tokens do not."""
    real = np.dtype(field.dtype).kind == "f"
    described = field.role == "feature" or (field.role == "label" and real)
    return described and field.classes is None and not field.ragged


def infer_fields(source: Source) -> dict[str, Field]:
    """Infer a source's storable fields from its first sample, without class counts or statistics.

    Raises:
        DataError: There are no samples, or a field cannot be stored.
    """
    if source.samples < 1:
        raise DataError("the source holds no samples", remedy="check the input files")
    fields = {}
    for name, field in source.fields.items():
        kind = np.dtype(field.dtype).kind
        if kind in "SUO" and field.role == "other":
            logger.info(
                MessageText(
                    f"{name!r} holds strings and is skipped; if they are class names, add ",
                    Option("--label", name),
                )
            )
            continue
        if not plain_name(name):
            raise DataError(
                f"{name!r} is not a valid field name",
                column=name,
                remedy="choose a name without slashes",
            )
        if kind not in "biuf":
            raise DataError(
                f"field {name!r} has dtype {np.dtype(field.dtype)}, which cannot be trained on",
                column=name,
                remedy=or_opener(
                    "convert it to numbers; encode names of classes with "
                    "numpy.unique(y, return_inverse=True)[1]",
                    "convert it to real numbers",
                ),
            )
        if 0 in field.shape:
            raise DataError(
                f"field {name!r} has samples of shape {field.shape}, which hold no values",
                column=name,
                remedy="drop the field",
            )
        fields[name] = field
    return fields


def complete_fields(
    fields: Mapping[str, Field],
    parts: Sequence[Mapping[str, Tally]],
    samples: int,
    *,
    missing: bool = False,
    optional: Collection[str] = (),
    plan: ReadingPlan | None = None,
    is_split: bool = False,
    allows_overflow: bool = False,
) -> dict[str, Field]:
    """Return the fields with class counts and statistics, merged from the scans of all ranks.

    Args:
        fields: The result of `infer_fields`.
        parts: The running statistics (`Tally`) of each field, from each rank.
        samples: Total number of samples that were scanned.
        missing: Features may lack values, see `Source.missing`.
        optional: Labels that were guessed from their names. If one does not hold valid classes, it
            gets the role "other" instead of causing an error.
        plan: How the samples were read, with the user's options.
        is_split: Whether the caller will call `note_values` for all splits together.
        allows_overflow: Omit statistics that overflow, instead of raising an error.

    Raises:
        DataError: Labels cannot be classes, or values are too large for statistics.
    """
    completed = {}
    plan = plan or OPEN
    label_columns = plan.label_columns
    labels = [name for name, field in fields.items() if field.role == "label"]
    has_label_gaps = any(part[name].missing for name in labels for part in parts)
    for name, field in fields.items():
        tallies = [part[name] for part in parts]
        shown = name_in_source(name, label_columns)
        if field.ragged and (count := sum(tally.missing for tally in tallies)):
            logger.info(
                f"{name!r} holds {count:,} NaN or infinite value(s), which are stored as they are"
            )
        if field.role == "label" and not field.ragged:
            try:
                classes = _count_classes(
                    shown, field, tallies, samples, is_column=bool(label_columns)
                )
                names = field.class_names if classes else None
                field = msgspec.structs.replace(field, classes=classes, class_names=names)
            except DataError as error:
                if name not in optional:
                    raise
                logger.info(
                    f"{error.what}: it is stored for a training_step, but not as class labels"
                )
                field = msgspec.structs.replace(field, role="other")
        counted = [tally for tally in tallies if tally.segments]
        if counted:
            is_masked = field.role == "label" and any(tally.missing for tally in tallies)
            field = _with_statistics(shown, field, counted, missing=missing or is_masked)
            field = _with_findings(name, field, tallies, plan, has_label_gaps=has_label_gaps)
            if has_overflowed(field) and not allows_overflow:
                raise DataError(
                    f"computing the standard deviation of {shown!r} overflows: it exceeds float64",
                    column=shown,
                    remedy="scale the field, repair its largest values, or omit their samples",
                )
        if not (counted and missing):
            field = msgspec.structs.replace(field, fill=None)
        completed[name] = field
    if not is_split:
        note_values(completed, {"": parts}, plan)
    return completed


def _with_findings(
    name: str, field: Field, tallies: Sequence[Tally], plan: ReadingPlan, *, has_label_gaps: bool
) -> Field:
    """Return the field with its sentinels and complete columns, from the tallies of all splits."""
    summary = summarize_columns(tallies)
    assert summary is not None
    summary = summary.of_quantities(field)
    suspect, is_sure = _find_suspect(name, field, tallies, plan) or (None, False)
    is_complete = ~summary.has_gaps & (has_label_gaps and bool(field.missing))
    return msgspec.structs.replace(
        field,
        suspect=suspect if suspect and is_sure else UNSET,
        sentinel_limits=UNSET if field.dtype == "uint8" else find_sentinel_limits(summary),
        complete=shorten(is_complete.tolist()) if is_complete.any() else UNSET,
    )


def _find_suspect(
    name: str, field: Field, tallies: Sequence[Tally], plan: ReadingPlan
) -> tuple[Suspect, bool] | None:
    """Return `find_suspect`, unless the user or the reader of a table has decided."""
    is_table = plan.columns or (field.columns and field.role == "feature")
    if is_table or plan.array(name).kind == "number" or not (summary := summarize_columns(tallies)):
        return None
    return find_suspect(summary.of_quantities(field))


def note_values(
    fields: Mapping[str, Field],
    splits: Mapping[str, Sequence[Mapping[str, Tally]]],
    plan: ReadingPlan,
    *,
    has_options: bool = False,
) -> None:
    """Log the missing, constant and doubtful values of each field, once for all splits.

    Args:
        fields: The result of `complete_fields` for one of the splits.
        splits: The tallies of each split, from each rank.
        plan: As for `complete_fields`.
        has_options: Whether a command reads files, so that its options can settle a sentinel.

    Raises:
        DataError: An array of such files has an undeclared sentinel value.
    """
    of_table = any(field.columns for field in fields.values())
    for name, field in fields.items():
        tallies: list[Tally] = []
        by_split = {}
        for split, parts in splits.items():
            if counted := [part[name] for part in parts if part[name].segments]:
                tallies += counted
                by_split[split] = _list_segments(counted)
        if not tallies or has_overflowed(field):
            continue
        shown = name_in_source(name, plan.label_columns)
        moments = [each for segments in by_split.values() for each in segments]
        _note_gaps(shown, field, moments, sum(tally.missing for tally in tallies))
        statistics = statistics_of(moments, field.shape)
        subject = f"the {field.role} {field.columns[0] if len(field.columns) == 1 else shown!r}"
        constant = [repr(s) for s, m in by_split.items() if not statistics_of(m, field.shape).std]
        if statistics.std == 0:
            logger.info(
                f"{subject} is {statistics.mean:g} in all samples: nothing can be learned from it"
            )
        elif constant:
            logger.info(f"{subject} is constant within {' and '.join(constant)}")
        _note_coarse(shown, field, statistics)
        finding = _find_suspect(name, field, tallies, plan)
        if finding and name not in map(past_name, fields):  # the label has the same values
            _report_suspect(name, field, finding[0], has_options=has_options)
        if not of_table:
            _note_float_classes(name, field, _find_extent(moments))


def _note_float_classes(name: str, field: Field, extent: tuple[float, float]) -> None:
    """Log a note if a label may hold class indices that are stored as floats."""
    low, high = extent
    is_real = field.role == "label" and np.dtype(field.dtype).kind == "f" and not is_one_hot(field)
    if is_real and low in (-1, 0, 1) and high.is_integer() and low < high <= SPARSE_CLASSES:
        text = (
            f"the label {name!r} holds real numbers from {low:g} to {high:g}, so it is a "
            "regression target; for classes, store it as integers"
        )
        logger.info(MessageText(Phrase("regression_note", text)))


def _find_extent(moments: Sequence[Moments]) -> tuple[float, float]:
    return (
        float(min(each.smallest.min() for each in moments)),
        float(max(each.largest.max() for each in moments)),
    )


def note_roles(fields: Mapping[str, Field], candidates: Sequence[str] = ()) -> None:
    """Report if no field is a feature or a label; `candidates` are suggested as labels."""
    if any(field.ragged for field in fields.values()):
        return  # only custom steps can train
    if not any(field.role == "feature" for field in fields.values()):
        logger.info(
            MessageText(
                "no field is a feature, which every built-in task needs: name it with ",
                Option("--feature", "NAME"),
            )
        )
    tokens = any(field.role == "feature" and field.classes for field in fields.values())
    are_photos = [*fields] == ["image"]  # their importer explains how they get labels
    if not (tokens or are_photos or any(field.role == "label" for field in fields.values())):
        others = [name for name, field in fields.items() if field.role == "other"]
        known = ", ".join(candidates or others or fields)
        logger.info(
            MessageText(
                "no field is a label, which every built-in task but rollout and "
                "language_model needs: name it with ",
                Option("--label", "NAME"),
                f", one of {known}",
            )
        )


def _with_statistics(name: str, field: Field, tallies: Sequence[Tally], *, missing: bool) -> Field:
    """Return the field with its statistics and, if `missing` is true, the values to impute."""
    moments = _list_segments(tallies)
    elements = sum(each.count for each in moments)
    if not np.all(elements):
        _report_empty(name, field, elements)
    extent = _find_extent(moments)
    if not np.isfinite(extent).all():
        advice = advise_on_infinity(name, "inf" if extent[1] == math.inf else "-inf")
        remedy = f"repair these values; {advice}"
        raise DataError(f"{name!r} holds infinities", column=name, remedy=remedy)
    statistics = statistics_of(moments, field.shape)
    field = msgspec.structs.replace(field, statistics=statistics, extent=extent)
    if tallies[0].levels is not None:
        field = msgspec.structs.replace(field, by_level=_merge_levels(field, tallies))
    if not statistics.is_finite or (
        field.by_level and not np.isfinite(field.by_level.values).all()
    ):
        field = msgspec.structs.replace(field, statistics=None, by_level=msgspec.UNSET)
        statistics = Statistics.with_checksum(0.0, 1.0)  # missing values stay allowed
    lacking = sum(tally.missing for tally in tallies)
    total = lacking + int(np.sum(elements))
    if missing and field.role == "feature":
        field = msgspec.structs.replace(field, missing=stand_ins(field, statistics))
    elif missing:
        field = msgspec.structs.replace(field, present=float(1 - lacking / total))
    return field


def _note_gaps(name: str, field: Field, moments: Sequence[Moments], lacking: int) -> None:
    if not lacking:
        return
    elements = sum(each.count for each in moments)
    total = lacking + int(np.sum(elements))
    what = "the mean is imputed" if field.role == "feature" else "the loss ignores them"
    if len(field.shape) == len(field.missing) == 1 and field.shape[0] > 1:
        what = f"the mean of all {field.shape[0]:,} columns is imputed, not that of each column"
    gaps = f"{name!r} lacks {lacking:,} of {total:,} values"
    if len(field.columns) == np.size(elements):
        gaps = _describe_gaps(field.columns, total // np.size(elements) - elements)
    logger.info(f"{gaps}: {what}")


def _list_segments(tallies: Sequence[Tally]) -> list[Moments]:
    segments = {number: part for tally in tallies for number, part in tally.segments.items()}
    return [segments[number] for number in sorted(segments)]


def _merge_levels(field: Field, tallies: Sequence[Tally]) -> LevelMoments:
    shape = [size if n in tallies[0].level_axes else 1 for n, size in enumerate(field.shape)]
    total = Moments.empty(math.prod(shape))
    for segment in _list_segments([tally.levels for tally in tallies if tally.levels]):
        total.merge(segment)
    return LevelMoments.of(np.reshape([total.count, total.mean, total.deviations()], (3, *shape)))


def _describe_gaps(features: Sequence[str], counts: Any) -> str:
    """Return which table columns lack values, given the count for each of the `features`."""
    pairs = zip(features, counts, strict=True)
    gaps = {repr(feature.partition("=")[0]): int(count) for feature, count in pairs if count}
    verb = "lacks" if len(gaps) == 1 else "lack"
    return f"{list_names(gaps, 10)} {verb} {sum(gaps.values()):,} value(s)"


def advise_on_gaps(field: Field) -> str:
    """Return the remedy for missing values in a field, which depends on its role."""
    if not has_statistics(field):
        return "repair or remove that sample, or drop the field with --read NAME=drop"
    effect = "the loss ignores missing labels" if field.role == "label" else "the mean is imputed"
    return MessageText("add ", IMPUTE, f", so that {effect}; or repair or remove that sample")


def _report_suspect(name: str, field: Field, suspect: Suspect, *, has_options: bool) -> None:
    """Reject or note a minimum or maximum that looks like an undeclared sentinel, such as -999."""
    what = describe_suspect(name, field, suspect)
    option = suggest_option(write_option("--missing-value", name, f"{suspect.value:g}"))
    remedy = MessageText("if it means a missing value, add ", option, " ", IMPUTE)
    if not field.suspect:
        effect = "the loss ignores it" if field.role == "label" else "the mean is imputed"
        logger.info(f"{what}: {remedy}, so that {effect}")
    elif has_options:
        confirm = f"; if it is data, add {write_option('--read', name, 'number')}"
        raise DataError(what, column=name, remedy=MessageText(remedy, confirm))
    else:
        logger.info(f"{what}: no run starts on these samples until that value is confirmed")


def _report_empty(name: str, field: Field, elements: Any) -> None:
    """Raise an error if a field or table column has only missing values; allow empty channels."""
    place = int(np.argmin(elements))
    which = f"column {field.columns[place]!r} of " if field.columns else f"channel {place} of "
    what = f"{which if np.size(elements) > 1 else ''}{name!r} has no values in any sample"
    is_narrow = len(field.shape) == 1 and channels_of(field.shape, named=bool(field.columns))
    if is_narrow or not np.any(elements):
        raise DataError(
            what,
            column=name,
            remedy=MessageText(
                "omit it with --read NAME=drop, or name the others with ", Option("--feature")
            ),
        )
    if field.columns:
        logger.info(f"{what}: the mean of all columns is imputed")


def _note_coarse(name: str, field: Field, statistics: Statistics) -> None:
    """Warn if values are so large, relative to their spread, that their dtype quantizes them."""
    if np.dtype(field.dtype).kind != "f":
        return
    ends_in_space = field.axis_names and field.axis_names[-1] in MAP_AXES
    by_channel = bool(statistics.channel_means) and not ends_in_space
    columns = field.columns if by_channel else ()
    means = np.array(statistics.channel_means if by_channel else [statistics.mean])
    stds = np.array(statistics.channel_stds if by_channel else [statistics.std])
    steps = np.spacing(np.abs(means).astype(field.dtype)).astype(np.float64)
    # The second condition skips constant channels, whose std is only float64 rounding error
    coarse = np.flatnonzero((steps > 0.01 * stds) & (stds > 0.001 * steps))
    for channel in coarse if columns else coarse[:3]:  # `merge_notes` joins those of columns
        column = columns[channel] if columns else ""
        which = f"column {column!r}" if columns else repr(name)
        if len(means) > 1 and not columns:
            which = f"channel {channel} of {name!r}"
        logger.info(
            f"{which} has values about {means[channel]:.9g} that differ by "
            f"{stds[channel]:.2g}, but {field.dtype} rounds them to steps of {steps[channel]:.2g}: "
            "subtract a constant from them in the source"
            + (f"; for an id, add {write_option('--read', column, 'id')}" if column else "")
        )


def absent_classes(
    field: Field, name: str, parts: Sequence[Mapping[str, Tally]]
) -> tuple[int, ...]:
    """Return the classes of a label that no rank has seen in any sample."""
    values: set[int] = set().union(*(part[name].values for part in parts))
    if field.role != "label" or not field.classes or not 0 < len(values) <= MANY:
        return ()
    return tuple(number for number in range(field.classes) if number not in values)


def _count_classes(
    name: str, field: Field, tallies: list[Tally], samples: int, *, is_column: bool
) -> int | None:
    """Return the number of classes of a label, or None for a continuous label.

    Raises:
        DataError: The values are negative or too sparse to be class indices.
    """
    if np.dtype(field.dtype).kind == "f":
        return None
    lowest = min(tally.lowest for tally in tallies)
    highest = max(tally.highest for tally in tallies)
    if lowest < 0:
        raise DataError(
            f"label {name!r} has the negative value {lowest}",
            column=name,
            remedy=MessageText(
                "number the classes from 0; for a continuous target, add ", Option("--real-labels")
            ),
        )
    values: set[int] = set().union(*(tally.values for tally in tallies))
    classes = max(highest + 1, len(field.class_names or ()))
    scalar = math.prod(field.shape) == 1  # one label a sample, not one for each step or pixel
    counted = scalar and len(values) <= MANY
    if classes > MAX_CLASSES or (counted and classes > max(SPARSE_CLASSES, 10 * len(values))):
        some = f"{len(values):,} different values" if counted else "values"
        rest = f", of which {classes - len(values):,} have no sample" if counted else ""
        raise DataError(
            f"label {name!r} has {some} from {min(values):,} to {highest:,}: read as class "
            f"indices, they would imply {classes:,} classes{rest}",
            column=name,
            remedy=MessageText(
                "number the classes from 0 without gaps: numpy.unique(y, "
                "return_inverse=True)[1]; for a continuous target, add ",
                Option("--real-labels"),
            ),
        )
    if counted and len(values) < classes:
        empty = [str(value) for value in range(classes) if value not in values]
        shown = ", ".join(empty[:10]) + (", ..." if len(empty) > 10 else "")
        have = "has" if len(empty) == 1 else "have"
        note = f"{len(empty)} of the {classes} classes in {name!r} {have} no sample: {shown}"
        if not field.class_names:
            note += f"; for only {len(values)}, " + advise_on_empty_classes(
                name, is_column=is_column
            )
        logger.info(note)
    if scalar and samples >= 20 and 2 * len(values) > samples:
        number = f"{'' if counted else 'at least '}{len(values):,}"
        remedy = MessageText(
            "; for a continuous target, ",
            Phrase("shard", "shard"),
            " with ",
            Option("--real-labels"),
        )
        logger.info(
            f"{name!r} has {number} different values in {samples:,} samples: with one or two "
            "samples per class nothing can be learned" + ("" if field.class_names else remedy)
        )
    return classes
