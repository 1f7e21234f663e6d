"""Calls `predict_step`, or else `forward`, and assigns its outputs to the samples."""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from mpidl.errors import ConfigError, MpidlError
from mpidl.nn.torch.lightning.classes import defines
from mpidl.nn.torch.step.layer import StepModule
from mpidl.step import StepContext

PREDICT = "predict_step"
VALUE = "value"  # the name of an output that is not in a dict
# An array with a row for each sample, or a list with an array of any length for each sample
Output = NDArray[Any] | list[NDArray[Any]]
DEFINE = (
    "define predict_step(self, batch), which returns a tensor with a row for each sample, a list "
    "with a tensor for each sample, or a dict of these"
)


def run_prediction(layer: StepModule, batch: Any, context: StepContext) -> dict[str, Output]:
    """Return the outputs of a batch as host arrays by name.

    Raises:
        MpidlError: The user's code fails, or returns something that is not an array.
    """
    has_step = defines(layer.module, PREDICT)
    method = PREDICT if has_step else lambda moved: _call_forward(layer, moved)
    try:
        result = layer.run(method, batch, context).result
    except MpidlError as error:
        if has_step:
            raise
        raise error.replace(remedy=DEFINE) from error
    if isinstance(result, tuple):
        names = getattr(result, "_fields", [f"{VALUE}_{index}" for index in range(len(result))])
        result = dict(zip(names, result, strict=True))
    named = result if isinstance(result, Mapping) else {VALUE: result}
    with layer.working():
        return {
            str(name): _to_output(value, str(name), layer.title)
            for name, value in named.items()
            if value is not None
        }


def _call_forward(layer: StepModule, batch: Any) -> Any:
    """Call the module with the entries of a dict by name, or the first items of a tuple."""
    parameters = inspect.signature(layer.module.forward).parameters.values()
    named = [p for p in parameters if p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY)]
    required = [p.name for p in named if p.default is p.empty]
    if isinstance(batch, Mapping):
        given = {p.name: batch[p.name] for p in named if p.name in batch}
        if given and given.keys() >= set(required):
            return layer.module(**given)
    elif isinstance(batch, list | tuple) and isinstance(batch[0], torch.Tensor):
        return layer.module(*batch[: max(len(required), 1)])
    return layer.module(batch)


def _to_output(value: Any, name: str, where: str) -> Output:
    if not isinstance(value, list):
        return _to_array(value, name, where)
    items = [_to_array(item, name, where) for item in value]
    return items if any(item.ndim for item in items) else np.array(items)


def _to_array(value: Any, name: str, where: str) -> NDArray[Any]:
    if isinstance(value, torch.Tensor):
        value = value.detach().to_dense().resolve_conj().cpu()
        return np.array((value.float() if value.dtype == torch.bfloat16 else value).numpy())
    if isinstance(value, str):
        return np.frombuffer(value.encode(), np.uint8)
    is_numeric = isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biufc"
    if is_numeric or isinstance(value, int | float):
        return np.array(value)
    raise output_error(name, f"must be a tensor, but is a {type(value).__name__}", where)


def output_error(name: str, what: str, where: str, remedy: str = DEFINE) -> ConfigError:
    """Return the error for an output that cannot be assigned to samples."""
    return ConfigError(
        f"the output {name!r} {what}", where=where, setting="model.name", remedy=remedy
    )


def has_rows(batched: NDArray[Any], samples: int, singles: Sequence[NDArray[Any]]) -> bool:
    """Return whether an output has a row of the same shape for each sample.

    Args:
        batched: The output for a batch of `samples` samples.
        singles: The output for some batches of one sample, whose axis may have been squeezed.
    """
    shapes = {np.squeeze(single).shape for single in singles}
    return len(batched) == samples and shapes == {np.squeeze(batched[0]).shape}
