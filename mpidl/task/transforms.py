"""The fixed transforms around a network, which are fitted before training and saved with it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any

import msgspec
import numpy as np
from msgspec import UNSET, UnsetType
from numpy.typing import DTypeLike, NDArray

from mpidl.data.schema.sequences import PackedArray
from mpidl.nn.layers.skip_path import SkipArrays
from mpidl.task.log_scale import FittedLog

try:
    from mpidl._kernels.chain import encode_rows as _encode_rows
except ImportError:  # built without Python.h
    _encode_rows = None

TRANSFORM_KEYS = (
    *(("data", key) for key in ("robust", "ramps", "flag_missing", "forward_fill", "log")),
    *(("task", key) for key in ("predict_change", "linear_path")),
)
SMOOTH_LIMIT = 3.0  # in interquartile ranges (Holzmüller et al., 2024)
RAMP_HEIGHT = 0.5  # a column has many ramps, which together must not outweigh the other inputs
NEAR_ZERO = 1e-30


class TableEncoding(msgspec.Struct, frozen=True, dict=True):
    """Maps the columns of a table to scaled columns, missing-value flags and quantile ramps.

    Attributes:
        center: (columns,). It also replaces missing values.
        scale: (columns,) factors.
        is_limited: Whether the scaled columns saturate at `SMOOTH_LIMIT`.
        flagged: The column of each flag.
        ramps: The column, the midpoint relative to `center`, and the slope of each ramp. It rises
            between two neighboring quantiles (piecewise linear encoding; Gorishniy et al., 2022).
    """

    center: tuple[float, ...]
    scale: tuple[float, ...]
    is_limited: bool
    flagged: tuple[int, ...]
    ramps: tuple[tuple[int, float, float], ...]

    @property
    def width(self) -> int:
        """The number of inputs of the model."""
        return len(self.center) + len(self.flagged) + len(self.ramps)

    @cached_property  # read for every batch
    def column_arrays(self) -> tuple[NDArray[Any], ...]:
        """`center`, `scale` and `flagged` as arrays."""
        center, scale = np.array(self.center, np.float64), np.array(self.scale, np.float64)
        return center, scale, np.array(self.flagged, np.int64)

    @cached_property
    def ramp_arrays(self) -> tuple[NDArray[Any], ...]:
        """The columns, midpoints and slopes of `ramps`."""
        columns, middles, slopes = np.array(self.ramps, np.float64).reshape(-1, 3).T.copy()
        return columns.astype(np.int64), middles, slopes

    @cached_property
    def _is_consistent(self) -> bool:
        """Whether the stored sizes and column numbers agree, which the C kernel does not check."""
        columns = {*self.flagged, *(ramp[0] for ramp in self.ramps)}
        return len(self.scale) == len(self.center) and columns <= set(range(len(self.center)))

    def _can_use_kernel(
        self, rows: NDArray[Any], is_missing: NDArray[np.bool_], dtype: np.dtype[Any]
    ) -> bool:
        has_shapes = rows.shape == is_missing.shape == (len(rows), len(self.center))
        has_dtype = dtype in (np.float32, np.float64)
        return _encode_rows is not None and has_shapes and has_dtype and self._is_consistent

    def encode(
        self, rows: NDArray[Any], is_missing: NDArray[np.bool_], dtype: DTypeLike = np.float32
    ) -> NDArray[np.floating]:
        """Return the model's inputs (n, width) for stored values (n, columns)."""
        center, scale, flagged = self.column_arrays
        if self._can_use_kernel(rows, is_missing, np.dtype(dtype)):
            encoded = np.empty((len(rows), self.width), dtype)
            values = np.require(rows, np.float64, ["C", "A"])
            gaps = np.ascontiguousarray(is_missing, bool) if is_missing.any() else None
            limits = SMOOTH_LIMIT if self.is_limited else 0, RAMP_HEIGHT / 2
            _encode_rows(values, gaps, encoded, self.column_arrays, self.ramp_arrays, *limits)
            return encoded
        centered = np.where(is_missing, 0.0, rows - center)
        scaled = centered * scale
        if self.is_limited:
            scaled /= np.sqrt(1 + np.square(scaled / SMOOTH_LIMIT))
        parts = [scaled, is_missing.take(flagged, axis=1)]
        if self.ramps:
            columns, middles, slopes = self.ramp_arrays
            ramps = (centered.take(columns, axis=1) - middles) * slopes
            parts.append(ramps.clip(-RAMP_HEIGHT / 2, RAMP_HEIGHT / 2, out=ramps))
        return np.concatenate(parts, axis=1, dtype=dtype)


class SkipSpec(msgspec.Struct, frozen=True):
    """The stored form of a `SkipPath`.

    Attributes:
        arrays: The flattened members of `SkipArrays`, by name.
        is_pointwise: Whether they apply to each point of a field, and not to flattened samples.
        spread: For each target channel, the size of what is left for the network to predict, as a
            fraction of the channel's standard deviation. Targets are normalized by both.
    """

    arrays: dict[str, PackedArray]
    is_pointwise: bool
    spread: tuple[float, ...]

    def unpack(self) -> SkipArrays:
        return SkipArrays(**{name: packed.values for name, packed in self.arrays.items()})


class InputTransforms(msgspec.Struct, frozen=True):
    """All transforms of a model.

    Attributes:
        settings: The values of the settings that have requested them, by dotted name.
        log: The fields that `data.log` applies to, by name. It precedes `table` and `skip`.
        log_request: The result of `read_log_request`, if `data.log` has names.
        pools_linear_targets: Whether `log_rmse` and its kin include the linear targets. Only a
            migration sets it, so that a run's scores stay comparable with those it has stored.
    """

    settings: dict[str, int] = {}
    table: TableEncoding | None = None
    skip: SkipSpec | None = None
    log: dict[str, FittedLog] | UnsetType = UNSET
    log_request: dict[str, float] | UnsetType = UNSET
    pools_linear_targets: bool | UnsetType = UNSET

    def follows_log_request(self, request: Mapping[str, float] | UnsetType) -> bool:
        """Return whether `data.log` had these names. A request without names accepts any."""
        return not request or request == self.log_request

    @property
    def fills_forward(self) -> bool:
        return "data.forward_fill" in self.settings

    @property
    def fixes_shape(self) -> bool:
        """Whether the transforms apply only to samples of the shape of the training samples."""
        return self.skip is not None and not self.skip.is_pointwise

    @property
    def target_spread(self) -> tuple[float, ...]:
        return self.skip.spread if self.skip else (1.0,)


NO_TRANSFORMS = InputTransforms()


def make_distinct(means: Sequence[float]) -> tuple[float, ...]:
    """Return values to impute that differ from round numbers, in the last bit of a float32.

    Readers impute before the model sees a sample, so a missing value is recognized by its
    replacement. The mean itself would be ambiguous, as in a column that is either 1 or empty.
    """
    values = np.array([mean or NEAR_ZERO for mean in means], np.float32)
    return tuple((values.view(np.uint32) | np.uint32(1)).view(np.float32).tolist())


def find_imputed(samples: NDArray[Any], fill_values: Sequence[Any]) -> NDArray[np.bool_]:
    """Return a mask of the elements that a reader has replaced by `fill_values`."""
    if not fill_values:
        return np.zeros(samples.shape, bool)
    return np.asarray(samples == np.array(fill_values, np.float32))


def fill_forward(windows: NDArray[Any], is_missing: NDArray[np.bool_]) -> NDArray[Any]:
    """Return windows (n, steps, ...) in which each missing value is the last known one.

    A window does not include the steps before it, so a gap at its start takes its first known
    value. No value from after the window is ever used.
    """
    if not is_missing.any():
        return windows
    steps = np.arange(windows.shape[1]).reshape(-1, *[1] * (windows.ndim - 2))
    first_known = is_missing.argmin(axis=1, keepdims=True)
    sources = np.maximum.accumulate(np.where(is_missing, first_known, steps), axis=1)
    return np.take_along_axis(windows, sources, axis=1)
