"""The inputs on which an export is compared with its model. They need no dataset."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path

import numpy as np

from mpidl.adapter.verify.compare import Batch, Probe, count_samples, random_probes, real_probes
from mpidl.assembly.evaluate import CheckedReader
from mpidl.base.log import logger
from mpidl.comm.context import single_rank
from mpidl.data.admission import open_signed
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.manifest import load_manifest
from mpidl.errors import ConfigError, MpidlError
from mpidl.inference.inputs.entrance import open_new, watch_ranges
from mpidl.inference.predict import Predictor
from mpidl.storage import site_security
from mpidl.task import FieldSpec, InputSpec, Task
from mpidl.task.log_scale import LogScale
from mpidl.task.rollout import Rollout
from mpidl.task.transforms import RAMP_HEIGHT, SMOOTH_LIMIT, TableEncoding

SAMPLES = 4  # of a probe of whole fields
MAX_DECADES = 100  # above the threshold of a logarithmic scale
MISSING_FRACTION = 0.4


def read_real_samples(predictor: Predictor, path: Path | None) -> Arrays | None:
    """Return some samples of `path`, or else of the training data; None if those are gone."""
    task, context = predictor.task, single_rank()
    elements = sum(math.prod(field.shape) for field in task.spec.features)
    if path is not None:
        with open_new(task, [path]) as opened:
            assert opened.samples is not None
            arrays = opened.read(count_samples(len(opened.samples), elements))
        if watch := watch_ranges(predictor, context):
            watch.add(arrays)
            watch.warn(context)
        return arrays
    folder = next(iter(predictor.config.data.folders), "")
    try:
        task.check(load_manifest(folder), folder, needs_label=False)
        # A few samples do not justify the checksums of a whole training set.
        verify = site_security().require_signatures
        with open_signed(folder, context, driver="posix", verify=verify) as reader:
            reader.select([field.name for field in task.spec.features])
            checked = CheckedReader(reader, task.missing_in(reader.manifest.fields))
            return checked.read(0, count_samples(len(reader), elements))
    except MpidlError:
        logger.notice("verifying the export on generated inputs; --samples DATA adds real ones")
        return None


def list_probes(
    task: Task, dtypes: Mapping[str, str], samples: Batch | None = None, ids: int = 0
) -> list[Probe]:
    """Return batches of raw inputs: real, random, where the transforms bend, and with NaN.

    Args:
        dtypes: Dtype of each input, by name of the field.
        samples: Real samples by field name, unnormalized as in the dataset.
        ids: The vocabulary size, if the model takes ids.
    """
    draw = partial(_draw_samples, task, ids)
    probes = real_probes(samples)
    if not task.spec.needs_samples:
        probes += [*random_probes(draw), *_list_bends(task, dtypes, ids)]
    elif not probes:
        what = "cannot verify the export, because the module fails on generated inputs"
        raise ConfigError(what, option="--samples", remedy="add --samples DATA")
    return [
        Probe(title, {name: _cast(batch[name], dtype) for name, dtype in dtypes.items()})
        for title, batch in probes
    ]


def _list_bends(task: Task, dtypes: Mapping[str, str], ids: int) -> Iterator[Probe]:
    spec = task.spec
    generator = np.random.default_rng(0)
    if table := spec.fitted.table:
        yield Probe("the quantiles of the training data", _place_on_table(spec, table))
    if any(field.log for field in spec.features):
        batch = _draw_samples(task, ids, generator, SAMPLES, 1.0)
        for field in spec.features:
            if field.log:
                z = _draw_channels(field, generator, SAMPLES, 1.0)
                bends = np.repeat([0, 0.3, 1, -0.3], len(z) // SAMPLES)[:, None]
                z = np.where(field.log.is_log, bends, z)
                batch[field.name] = _from_log(task, field, field.log, z)
        yield Probe("values around 0 on a logarithmic scale", batch)
    if names := [f.name for f in spec.features if f.missing and "float" in dtypes[f.name]]:
        batch = _draw_samples(task, ids, generator, SAMPLES, 1.0)
        for name in names:
            is_gap = generator.random(batch[name].shape) < MISSING_FRACTION
            is_gap[0] = True
            (fill,) = (field.fill_array for field in spec.features if field.name == name)
            batch[name][is_gap & ~np.isnan(fill)] = np.nan
        yield Probe("missing values", batch)


def _place_on_table(spec: InputSpec, table: TableEncoding) -> Batch:
    """Return rows in which each column takes the ends and the middle of each of its ramps."""
    center, scale, _ = table.column_arrays
    offsets = [[n * SMOOTH_LIMIT / factor for n in (-1, -0.1, 0, 0.1, 1)] for factor in scale]
    for column, middle, slope in table.ramps:
        offsets[column] += [middle + side * RAMP_HEIGHT / slope for side in (-0.5, 0, 0.5)]
    count = max(map(len, offsets))
    rows = center + np.stack([np.resize(column, count) for column in offsets], axis=1)
    if spec.column_log:
        rows = spec.column_log.invert(rows)
    batch = {}
    for field in spec.features:
        part, rows = np.split(rows, [math.prod(field.shape)], axis=1)
        batch[field.name] = part.reshape(count, *field.shape)
    return batch


def _draw_samples(
    task: Task, ids: int, generator: np.random.Generator, size: int, scale: float
) -> Arrays:
    """Draw random unnormalized samples with the mean and spread of the training data."""
    ids = min(ids, getattr(task, "vocabulary", ids))
    batch = {}
    for field in task.spec.features:
        shape = (size, *field.shape)
        if field.is_integer:  # 0 and 1 are valid as masks, and nearly always as indices
            values: np.ndarray = generator.integers(0, min(ids or 2, 2), shape)
        elif ids and not field.dtype and _may_hold_ids(field):
            values = generator.integers(0, ids, shape)
        elif field.log:
            z = _draw_channels(field, generator, size, scale)
            values = _from_log(task, field, field.log, z)
        else:
            mean, std = (np.resize(numbers, field.shape) for numbers in (field.mean, field.std))
            values = mean + std * scale * generator.standard_normal(shape)
        batch[field.name] = values
    return batch


def _draw_channels(
    field: FieldSpec, generator: np.random.Generator, size: int, scale: float
) -> np.ndarray:
    """Return (points of all samples, channels) on the field's logarithmic scale."""
    noise = generator.standard_normal((size, *field.shape)).reshape(-1, len(field.std))
    return np.asarray(scale * noise * field.std + field.mean)


def _from_log(task: Task, field: FieldSpec, scale: LogScale, z: np.ndarray) -> np.ndarray:
    """Return the result of `_draw_channels` in the data's units, with the stored axes."""
    order = task.order_of(field.name) if isinstance(task, Rollout) else field.order
    values = scale.invert(np.where(scale.is_log, z.clip(-MAX_DECADES, MAX_DECADES), z))
    moved = values.reshape(-1, *(field.shape[axis] for axis in order))
    return moved.transpose(0, *(np.argsort(order) + 1))


def _may_hold_ids(field: FieldSpec) -> bool:
    return len(field.shape) <= 1 and field.mean == (0.0,) and field.std == (1.0,)


def _cast(values: np.ndarray, dtype: str) -> np.ndarray:
    limits = np.iinfo(dtype) if np.dtype(dtype).kind in "iu" else np.finfo(dtype)
    if not np.can_cast(values.dtype, dtype):
        values = np.clip(values.astype(np.float64), float(limits.min), float(limits.max))
    return values.astype(dtype, order="C")
