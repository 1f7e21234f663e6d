"""Validates the tensors of a request against a model, and converts their dtypes."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.sentinels import NO_DATA, REPLACE, find_sentinels
from mpidl.serving.models.repository import Version
from mpidl.serving.models.table import Inputs
from mpidl.serving.protocol.errors import InvalidRequest, invalid_input
from mpidl.serving.protocol.tensors import BYTES, TensorSpec

SHOWN_NAMES = 64  # in an error message


def check_tensors(version: Version, inputs: Inputs) -> Inputs:
    """Return a request's inputs in the order and dtypes that the model publishes.

    Raises:
        InvalidRequest: The inputs do not match the model.
    """
    specs, given = version.about.inputs, dict(inputs)
    if len(given) != len(inputs) or given.keys() != {spec.name for spec in specs}:
        raise _wrong_names(version, inputs)
    checked = [(spec.name, _check_input(spec, given[spec.name], version)) for spec in specs]
    count_request_rows(version, checked)
    return checked


def check_module_inputs(version: Version, inputs: Inputs) -> Inputs:
    """Return the inputs of a module, which are unchanged unless it declares its tensors.

    Raises:
        InvalidRequest: No module could take these inputs, or they contradict the declaration.
    """
    if version.about.origin == "declaration":
        inputs = check_tensors(version, inputs)
    _check_distinct(inputs)
    if not version.settings.max_batch_size:  # a string is passed as a list of one string
        return [(name, np.atleast_1d(a) if a.dtype == object else a) for name, a in inputs]
    return inputs


def correct_module_inputs(version: Version, inputs: Inputs) -> Inputs | None:
    """Compare inputs on which a module has failed with the tensors that it publishes.

    Returns:
        The inputs in the dtypes of the module's training data, or None if they have those.

    Raises:
        InvalidRequest: Their names, shapes or dtypes can explain the failure.
    """
    about, given = version.about, dict(inputs)
    is_positional = "batch[0]" in given or len(given) == len(about.inputs) == 1
    if any(spec.name not in given for spec in about.inputs):
        if about.origin == "signature" and (is_positional or about.inputs[0].name == "batch"):
            return None  # `forward` has got the inputs without their names, or as a dict
        raise _wrong_names(version, inputs)
    if about.origin != "run":
        return None
    converted = {spec.name: _check_input(spec, given[spec.name], version) for spec in about.inputs}
    is_changed = any(array is not given[name] for name, array in converted.items())
    return list((given | converted).items()) if is_changed else None


def split_records(version: Version, inputs: Inputs) -> list[dict[str, Any]]:
    """Return one record for each row of a request; the worker validates their fields.

    Raises:
        InvalidRequest: Inputs are missing or empty, or their names repeat.
    """
    _check_distinct(inputs)
    fields = {
        # Some clients send strings as (rows, 1)
        name: (array[:, 0] if array.shape[1:] == (1,) else array).tolist()
        if array.dtype == object
        else [array[row, ...] for row in range(len(array))]
        for name, array in inputs
    }
    return [dict(zip(fields, row, strict=True)) for row in zip(*fields.values(), strict=True)]


def count_request_rows(version: Version, inputs: Inputs) -> int:
    """Return the number of samples of a request; 1 if the model has no batch axis.

    Raises:
        InvalidRequest: The inputs differ in length, or exceed `max_batch_size`.
    """
    limit, setting = version.settings.max_batch_size, f"models.{version.model}.max_batch_size"
    if not limit:
        return 1
    lengths = {array.shape[:1] for _, array in inputs}
    if len(lengths) != 1 or () in lengths:
        shapes = ", ".join(f"{n[:80]!r} {list(a.shape)}" for n, a in inputs[:SHOWN_NAMES])
        raise InvalidRequest(
            f"the inputs must have a batch axis of equal length, got {shapes or 'no inputs'}",
            remedy="for tensors without a batch axis, set max_batch_size = 0 in models.toml",
            setting=setting,
        )
    ((rows,),) = lengths
    if rows > limit:
        raise InvalidRequest(
            f"inference request batch-size must be at most {limit} for {version.model!r}, "
            f"got {rows}",
            remedy="send several requests; or serve a models.toml that has the model's path and a "
            "larger max_batch_size (docs/reference/serving.md)",
            setting=setting,
        )
    return int(rows)


def describe_form(inputs: Inputs) -> Hashable:
    """Return what requests must share to be joined: names, dtypes and the shapes of a sample."""
    return tuple((name, array.dtype, array.shape[1:]) for name, array in inputs)


def _check_distinct(inputs: Inputs) -> None:
    if len(dict(inputs)) != len(inputs):
        raise InvalidRequest("the inputs of a request must have distinct names")
    for name, array in inputs:
        # The other axes of an empty array may be huge, and would become nested lists.
        if array.dtype == object and not array.size and len(array):
            raise invalid_input(name, "must have at least one element")


def _wrong_names(version: Version, inputs: Inputs) -> InvalidRequest:
    names = ", ".join(repr(name[:80]) for name, _ in inputs[:SHOWN_NAMES])
    return InvalidRequest(
        f"expected the inputs of model {version.model!r}, but got {len(inputs)}: {names}",
        remedy=f"it takes {', '.join(spec.name for spec in version.about.inputs)}",
    )


def _check_input(spec: TensorSpec, array: NDArray[Any], version: Version) -> NDArray[Any]:
    """Validate and convert one input."""
    model, about, limit = version.model, version.about, version.settings.max_batch_size
    remedy = version.table.remedy if version.table else ""
    if not spec.fits(array.shape[1:] if limit else array.shape) or (limit and not array.ndim):
        raise InvalidRequest(
            f"unexpected shape for input {spec.name!r} for model {model!r}: expected "
            f"{spec.full_shape(limit)}, got {list(array.shape)}",
            remedy=remedy,
            column=spec.name,
        )
    kinds = {"O": "O", "f": "iufV", "V": "iufV"}.get(spec.dtype.kind, "iufVb")  # V is bfloat16
    if array.dtype.kind not in ("iu" if about.vocabulary else kinds):
        what = BYTES if array.dtype == object else array.dtype.name
        raise invalid_input(
            spec.name, f"of model {model!r} takes {spec.datatype}, not {what}", remedy
        )
    tokens = about.vocabulary
    if tokens and array.size and not (int(array.min()) >= 0 and int(array.max()) < tokens):
        raise invalid_input(spec.name, f"of model {model!r} takes tokens from 0 to {tokens - 1}")
    array = _convert(spec, array, version)
    if (bad := find_sentinels(array, spec.sentinel_limits)) is not None:
        what = f"of model {model!r} has {array[bad][0]:g}, which {NO_DATA}"
        raise invalid_input(spec.name, what, REPLACE)
    if spec.missing and np.isnan(array).any():
        array = np.where(np.isnan(array), np.array(spec.missing, array.dtype), array)
    takes_any = tokens or about.is_module or version.settings.allow_nan
    if not takes_any and not np.isfinite(array).all():
        raise invalid_input(
            spec.name,
            f"of model {model!r} is not finite in {spec.datatype}",
            "correct them, or omit these samples",
        )
    return array


def _convert(spec: TensorSpec, array: NDArray[Any], version: Version) -> NDArray[Any]:
    """Cast an input to the model's dtype. Raises InvalidRequest for more than rounding."""
    if array.dtype == spec.dtype:
        return array
    with np.errstate(over="ignore", invalid="ignore"):
        converted = array.astype(spec.dtype)
    if spec.dtype.kind not in "fV":
        is_lossy = (converted != array).any()
    else:  # other models reject all values that are not finite
        takes_any = version.about.is_module or version.settings.allow_nan
        is_lossy = takes_any and (np.isfinite(converted) != np.isfinite(array)).any()
    if is_lossy:
        what = f"of model {version.model!r} has values that {spec.datatype} cannot hold"
        raise invalid_input(spec.name, what)
    return converted
