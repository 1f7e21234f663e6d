"""Reports the scaling and the checks that a run omits because its samples are too large."""

from __future__ import annotations

import math
from collections.abc import Iterator

from mpidl.assembly.history.copies import is_too_large_to_compare
from mpidl.assembly.history.ranges import MAX_COLUMNS, count_table_columns
from mpidl.assembly.preprocessing_notes import is_scaled
from mpidl.base.log import logger
from mpidl.data.schema.axes import channel_shape, channels_of, is_plane
from mpidl.data.schema.field import MAX_CHANNELS, Field
from mpidl.data.schema.grid import NO_GRIDS
from mpidl.data.schema.manifest import Manifest
from mpidl.task import FieldSpec, InputSpec
from mpidl.task.spec import MAX_STORED_COORDINATE
from mpidl.task.variables import MAX_LEVELS


def note_size_limits(
    spec: InputSpec, manifest: Manifest, *, by_channel: bool, has_held_out: bool
) -> None:
    """Log a note for each limit that the training data exceed.

    Args:
        by_channel: Whether the settings would scale each input channel by its own statistics.
    """
    notes = [
        *_list_scaling(spec, manifest, by_channel),
        *_list_checks(spec, manifest, has_held_out),
    ]
    for note in dict.fromkeys(notes):
        logger.info(note)


def _count_pooled_channels(field: FieldSpec, layout: str) -> int:
    """Return the number of channels if they are too many for statistics of their own, or 0."""
    if not is_scaled(field) or len(set(field.std)) > 1:
        return 0
    if field.permutation:
        levels = math.prod(field.arrangement.level_shape)
        return levels if levels > MAX_CHANNELS else 0
    return 0 if channels_of(field.shape) else channel_shape(field.shape, layout)[-1]


def _list_scaling(spec: InputSpec, manifest: Manifest, by_channel: bool) -> Iterator[str]:
    for field in (*(spec.features if by_channel else ()), *spec.target.fields):
        channels = _count_pooled_channels(field, spec.layout)
        if channels > 1 and manifest.fields[field.name].dtype != "uint8":
            yield (
                f"the {channels:,} channels of {field.name!r} share one mean and standard "
                "deviation, because they are so many; if their scales differ, standardize them "
                "before sharding"
            )
    for field in spec.features:
        is_pooled = len(field.missing) == 1 and not field.permutation
        if spec.layout == "series" and is_pooled and is_plane(manifest.fields[field.name]):
            yield (
                f"missing values of {field.name!r} get the mean of all its {field.shape[1]:,} "
                "columns, as in an image; if their means differ, fill the gaps before sharding"
            )


def _count_levels(field: Field) -> int:
    names = field.axis_names or ()
    return field.shape[names.index("channel")] if "channel" in names else len(field.columns)


def _list_checks(spec: InputSpec, manifest: Manifest, has_held_out: bool) -> Iterator[str]:
    for field in spec.features:
        if count_table_columns(field) > MAX_COLUMNS and not manifest.fields[field.name].classes:
            yield (
                f"{field.name!r} has over {MAX_COLUMNS:,} columns, so they are checked neither for "
                "target leakage, nor in predictions for values outside their training range"
            )
    targets = {"rollout": spec.features, "regression": spec.target.fields}.get(spec.task, ())
    for field in targets:
        if _count_levels(manifest.fields[field.name]) > MAX_LEVELS:
            yield (
                f"{field.name!r} has over {MAX_LEVELS} levels or columns, so the verdict pools "
                "their errors, and those with the largest values decide it"
            )
    if has_held_out and is_too_large_to_compare(manifest):
        yield "the samples are too large to search the held-out data for copies of training samples"
    for name, grid in (manifest.grids or NO_GRIDS).fields.items():
        for axis, coordinate in grid.coordinates.items():
            if name in spec.field_names and coordinate.values.length > MAX_STORED_COORDINATE:
                yield (
                    f"the coordinate {axis!r} has over {MAX_STORED_COORDINATE:,} values, so the "
                    "model does not store it, and new data are not compared or aligned with it"
                )
