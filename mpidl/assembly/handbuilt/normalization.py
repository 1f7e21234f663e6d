"""The fields of a hand-built model, and their normalization."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from pathlib import Path

from msgspec.structs import replace

from mpidl.assembly.by_name import read_arrays
from mpidl.assembly.fields.levels import read_manifest_levels
from mpidl.assembly.handbuilt import fields
from mpidl.assembly.handbuilt.fields import FieldScales
from mpidl.assembly.suspicions import find_overflow_errors, find_sentinel_errors
from mpidl.assembly.transforms.log import NOTHING_WIDE, fit_logs
from mpidl.assembly.units import (
    RawBatch,
    UnitConverter,
    warn_of_unresolved_labels,
)
from mpidl.backend import Array
from mpidl.base.accelerator.process import this_process
from mpidl.base.log import logger
from mpidl.data.schema.manifest import Manifest, load_manifest, require_dense
from mpidl.data.schema.plan_options import write_option
from mpidl.data.storage.reader import Reader
from mpidl.errors import ConfigError, DataError, nearest
from mpidl.nn import Loss, Model
from mpidl.nn.specs import Shape
from mpidl.task import AUTO, TASKS, FieldSpec, InputSpec, Task
from mpidl.task.log_scale import LOG, read_log_request
from mpidl.task.rounding import keep_constants_unscaled
from mpidl.task.transforms import InputTransforms

FieldNames = str | Sequence[str] | None


class Normalization:
    """The names of a model's inputs and targets, and their scaling (value - mean) / std.

    Apply it in the training loop, and pass it to `save_model` or `fleet.distributed_optimizer`.
    Its methods take NumPy or CuPy arrays, and return new arrays on the model's device.

    Args:
        model: The model, whose shapes the fields must fit.
        inputs: The (mean, std) of each field, by name: numbers, or one value per channel. None or
            a bare name leaves a field unchanged. Several fields are joined along the channels, and
            those with plain numbers then have no channel axis.
        targets: The fields of the output, in the same form as `inputs`.
        constants: The inputs that have one number or vector for each sample, such as a viscosity.
            The model gets them as channels that are constant over the grid.

    Raises:
        ConfigError: A mean or a standard deviation is invalid.
        ShapeError: The fields do not fit the model.

    Example:
        >>> from mpidl import create_ops, nn
        >>> model = nn.Model([nn.Dense(1)], (2,), create_ops("numpy"))
        >>> scaling = Normalization(model, {"x": ([300, 0], [10, 2])}, {"pressure": (1e5, 1e3)})
        >>> scaling.inputs([[320.0, 1.0]]).tolist()
        [[2.0, 0.5]]
    """

    def __init__(
        self,
        model: Model,
        inputs: FieldScales = "x",
        targets: FieldScales = "y",
        *,
        constants: str | Sequence[str] = (),
    ) -> None:
        names = [constants] if isinstance(constants, str) else constants
        branches = fields.list_branches(model)
        features = fields.read_given_fields(inputs, model.input_shape, branches, names)
        labels = fields.read_given_fields(targets, model.output_shape, {})
        self._bind(model, fields.join_fields(model, features, labels))

    def _bind(self, model: Model, spec: InputSpec) -> None:
        kind = TASKS[spec.task]
        self._units = UnitConverter(kind(kind.Options(), keep_constants_unscaled(spec)), model)
        warn_of_unresolved_labels(self._units.task, model, "build the Model with dtype=np.float64")

    @classmethod
    def _of(cls, units: UnitConverter) -> Normalization:
        normalization = cls.__new__(cls)
        normalization._units = units
        return normalization

    @classmethod
    def from_dataset(
        cls,
        model: Model,
        dataset: Reader | Path | str,
        inputs: FieldNames = None,
        targets: FieldNames = None,
        *,
        loss: Loss | None = None,
        log: bool | FieldNames | Mapping[str, float] = None,
    ) -> Normalization:
        """Take the fields, their units and their statistics by channel from a dataset.

        Args:
            model: The model, whose shapes the fields must fit.
            dataset: A reader, or the folder of a dataset.
            inputs: The input fields, in the order of the channels (default: all features). A
                number or a vector beside a field becomes constant channels.
            targets: The target fields, in the order of the channels (default: all labels).
            loss: The loss of the training loop. If targets are missing, it is changed to skip them.
            log: The fields or columns to put on a logarithmic scale, in the forms of the setting
                `data.log`. Their statistics come from a bounded sample, which each rank reads.
        """
        manifest = dataset.manifest if isinstance(dataset, Reader) else load_manifest(str(dataset))
        features = _read_inputs(manifest, inputs, model)
        names = _select(manifest, targets, "label")
        shape = model.output_shape
        if len(names) == 1 and fields.holds_classes(label := manifest.fields[names[0]], shape):
            spec = fields.join_fields(model, features, [FieldSpec(names[0], shape)])
            spec = fields.with_classes(
                spec, FieldSpec.of(names[0], label), shape, label.class_names
            )
        else:
            labels = [_read_field(manifest, name, shape) for name in names]
            spec = fields.join_fields(model, features, labels)
        for error in find_sentinel_errors(manifest, spec.field_names):
            option = write_option("--read", error.column, "number")
            confirm = f"if it is data, confirm it: mpidl index DATASET {option} --out NEW"
            raise error.replace(remedy=f"{error.remedy}; {confirm}")
        spec = replace(spec, plan=manifest.plan).with_grids(manifest.grids)
        if log:
            spec = _with_logs(spec, dataset, log)
        normalization = cls.__new__(cls)
        normalization._bind(model, spec)
        _mask_targets(normalization._units.task, loss)
        return normalization

    def inputs(self, x: RawBatch) -> Array:
        """Return the model's input for raw values: an array (n, ...), or arrays by field name."""
        with self._units.lock:
            spec = self._units.spec
            return self._units.to_inputs(read_arrays(spec, x, spec.features)).copy()

    def targets(self, y: RawBatch) -> Array:
        """Return the targets of the loss for raw values: an array, or arrays by field name."""
        spec = self._units.spec
        return self._units.to_targets(read_arrays(spec, y, spec.target.fields))

    def restore(self, outputs: Array) -> Array:
        """Return the model's outputs in the data's units, or as class probabilities."""
        return self._units.from_outputs(outputs)


def _select(manifest: Manifest, wanted: FieldNames, role: str) -> list[str]:
    names = [wanted] if isinstance(wanted, str) else list(wanted or ())
    for name in names:
        if name not in manifest.fields:
            what = f"the dataset has no field {name!r}"
            raise DataError(what, column=name, remedy=nearest(name, manifest.fields))
    return names or [name for name, field in manifest.fields.items() if field.role == role]


def _with_logs(spec: InputSpec, dataset: Reader | Path | str, log: object) -> InputSpec:
    if isinstance(log, str) and log != AUTO:
        log = [log]
    try:
        request = {name: float(value) for name, value in read_log_request(log).items()}
    except (TypeError, ValueError):
        request = {}
    if not (request or log in (True, AUTO)) or not all(0 <= t < math.inf for t in request.values()):
        what = f"log must be True, names, or a positive threshold for each name; got {log!r}"
        raise ConfigError(what, option="log", remedy='write log=["rate"] or log={"rate": 1e-12}')
    kind = TASKS[spec.task]
    with nullcontext(dataset) if isinstance(dataset, Reader) else Reader(dataset) as reader:
        logs = fit_logs(kind(kind.Options(), spec), reader, request)
    if not (logs or request or this_process.find_rank()):
        logger.notice(f"log has no effect: {NOTHING_WIDE}")
    return spec.with_transforms(InputTransforms({LOG: 1}, log=logs)) if logs else spec


def _mask_targets(task: Task, loss: Loss | None) -> None:
    """Make the loss skip missing targets, or warn if there is no loss."""
    if loss is not None and not isinstance(loss, Loss):
        what = f"loss must be a loss object, got {loss!r}"
        raise ConfigError(
            what, option="loss", remedy="pass the loop's own, such as nn.MSELoss(ops)"
        )
    masked = [field for field in task.spec.target.fields if field.present < 1]
    if masked and loss is not None:
        task.loss_of_sample(loss)
    elif masked:
        parts = (f"{100 * (1 - field.present):.3g} % of {field.name!r}" for field in masked)
        logger.shared_warning(
            f"targets are missing ({', '.join(parts)}), and make a loss NaN unless it masks them\n"
            "  what to do: pass the loss, as in Normalization.from_dataset(model, data, loss=loss)"
        )


def _read_inputs(manifest: Manifest, wanted: FieldNames, model: Model) -> list[FieldSpec]:
    branches = fields.list_branches(model)
    names = _select(manifest, wanted or list(branches), "feature")
    shape = model.input_shape
    constants = {
        name: fields.read_constant_field(name, manifest.fields[name], shape) for name in names
    }
    if branches or all(constants.values()):
        constants = {}
    return [
        constants.get(name) or _read_field(manifest, name, branches.get(name, shape))
        for name in names
    ]


def _read_field(manifest: Manifest, name: str, shape: Shape) -> FieldSpec:
    require_dense({name: manifest.fields[name]}, fields.WHERE)
    for error in find_overflow_errors(manifest, [name]):
        raise error.replace(remedy=f"{error.remedy}; or pass your own scales to Normalization")
    spec = fields.read_dataset_field(name, manifest.fields[name], shape)
    axes = spec.arrangement
    if spec.permutation and (levels := read_manifest_levels([manifest], {name: axes})):
        std = [value or 1.0 for value in levels[name].channel_stds]
        mean = axes.per_channel(levels[name].channel_means)
        return replace(spec, mean=mean, std=axes.per_channel(std))
    return spec
