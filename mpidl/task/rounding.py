"""Compares normalizations up to the rounding of their sums.

The last bits of a dataset's statistics depend on the order of summation, and so on the release
and on the ranks that have written the samples.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
from msgspec.structs import replace

from mpidl.data.schema.field import Field, Statistics
from mpidl.task.spec import FieldSpec, InputSpec

STD_TOLERANCE = 1e-9
MEAN_TOLERANCE = 1e-12
STATISTICS = ("mean", "std", "center", "missing")


def differs_only_by_rounding(field: FieldSpec, saved: FieldSpec, data_std: float = 0.0) -> bool:
    """Return whether two fields have the same statistics, within 1e-9 std + 1e-12 |mean|.

    Args:
        data_std: The standard deviation of the samples, for a field that is not normalized.
    """
    if any(len(getattr(field, key)) != len(getattr(saved, key)) for key in STATISTICS):
        return False
    stds = np.array([field.std, saved.std])
    noise = MEAN_TOLERANCE * _per_channel(np.abs(saved.mean), len(saved.std))
    # The deviation of a constant is rounding noise, or exactly 0, which is replaced by 1.
    is_constant = ((stds == 1) | (stds <= noise)).all(axis=0)
    scale = stds.min(axis=0)
    if not (is_constant | (np.ptp(stds, axis=0) <= STD_TOLERANCE * scale + noise)).all():
        return False
    if saved.std == (1.0,) and data_std:
        scale = np.array([data_std])
    for key in ("mean", "center", "missing"):
        now, before = np.array([getattr(field, key), getattr(saved, key)])
        if not _are_close(now, before, STD_TOLERANCE * _per_channel(scale, len(before))):
            return False
    return True


def _are_close(now: np.ndarray, before: np.ndarray, tolerances: np.ndarray) -> bool:
    # NumPy 1.26 accepts an array of tolerances only if all values are finite.
    finite = np.isfinite(now) & np.isfinite(before)
    if not np.array_equal(now[~finite], before[~finite], equal_nan=True):
        return False
    return np.allclose(now[finite], before[finite], MEAN_TOLERANCE, tolerances[finite])


def list_changed_fields(
    statistics: Mapping[str, Statistics], saved: Mapping[str, Statistics]
) -> list[str]:
    """Return the fields of two manifests whose statistics differ by more than rounding."""

    def describe(moments: Statistics, *, by_channel: bool) -> FieldSpec:
        means = moments.channel_means if by_channel else (moments.mean,)
        stds = moments.channel_stds if by_channel else (moments.std,)
        return FieldSpec("", (), means, stds)

    changed = []
    for name in sorted(statistics.keys() & saved.keys()):
        pair = statistics[name], saved[name]
        by_channel = all(moments.channel_means for moments in pair)
        now, before = (describe(moments, by_channel=by_channel) for moments in pair)
        if pair[0].checksum != pair[1].checksum and not differs_only_by_rounding(now, before):
            changed.append(name)
    return changed


def _per_channel(values: np.ndarray, channels: int) -> np.ndarray:
    return values if len(values) == channels else np.full(channels, values.max())


def keep_saved_rounding(
    spec: InputSpec, saved: InputSpec, stored: Mapping[str, Field]
) -> InputSpec:
    """Return `spec` with the statistics of `saved` for each field that differs only by rounding.

    Args:
        stored: The fields of the training data.
    """

    def choose(field: FieldSpec, candidates: tuple[FieldSpec, ...]) -> FieldSpec:
        field = field.without_log()
        statistics = stored[field.name].statistics if field.name in stored else None
        data_std = statistics.std if statistics else 0.0
        for other in map(FieldSpec.without_log, candidates):
            if other.name == field.name and differs_only_by_rounding(field, other, data_std):
                return replace(field, **{key: getattr(other, key) for key in STATISTICS})
        return field

    features = tuple(choose(field, saved.features) for field in spec.features)
    labels = tuple(choose(field, saved.target.fields) for field in spec.target.fields)
    kept = replace(spec, features=features, target=replace(spec.target, fields=labels))
    return kept.with_transforms(spec.transforms)


def keep_constants_unscaled(spec: InputSpec) -> InputSpec:
    """Return `spec` without the scales of inputs that are constant except in their last digits."""

    def correct(field: FieldSpec) -> FieldSpec:
        if len(field.mean) != len(field.std):
            return field
        pairs = zip(field.mean, field.std, strict=True)
        stds = (std if std > MEAN_TOLERANCE * abs(mean) else 1.0 for mean, std in pairs)
        return replace(field, std=tuple(stds))

    features = tuple(map(correct, spec.features))
    return spec if features == spec.features else replace(spec, features=features)
