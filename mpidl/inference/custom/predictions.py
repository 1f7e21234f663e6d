"""Computes predictions for ranges of samples with a module that has its own `training_step`.

Batch boundaries and seeds depend only on sample indices, so results do not depend on the number of
ranks.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

import numpy as np
import torch
from numpy.typing import NDArray

from mpidl.comm.context import Context
from mpidl.errors import ConfigError, MpidlError, nearest
from mpidl.inference.custom.data import position_of
from mpidl.inference.predict import Predictor
from mpidl.modeling.custom.batches import BatchSource
from mpidl.modeling.custom.build import step_layer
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
    """Call the module's `forward` with the parts of the batch that its signature asks for.

    A dict batch is matched by argument name. A tuple batch supplies the required positional
    arguments. Any other batch is passed as a single argument.
    """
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
    """Return whether an output's first axis is the batch axis and its other axes are fixed.

    Args:
        batched: The output for a batch of `samples` samples.
        singles: The outputs for several batches of size 1, whose batch axis may have been squeezed.
    """
    shapes = {np.squeeze(single).shape for single in singles}
    return len(batched) == samples and shapes == {np.squeeze(batched[0]).shape}


Kind = Literal["rows", "list", "concatenated", "padded"]
PROBES = 8  # samples that are also run alone, to learn which axis belongs to the samples


@dataclass(frozen=True)
class OutputForm:
    """Describes how the values of a batched output map to samples.

    Attributes:
        kind: "rows": the first axis is the batch axis; "list": one tensor per sample;
            "concatenated": the samples' outputs are joined along the first axis; "padded": the
            samples' outputs are padded to a common length within the batch.
        shape: For "rows", the shape of one sample's output. For the other kinds, that shape without
            its variable-length first axis.
        rows: For variable-size outputs, the mean length of the first axis over a few probe samples.
    """

    kind: Kind
    shape: tuple[int, ...]
    dtype: str
    rows: float = 1.0


class StepPredictions:
    """Computes a module's outputs and splits them by sample.

    The constructor runs a few samples, alone and batched, to find the layout of each output.

    Args:
        wanted: Names of the outputs to keep; empty for all.

    Attributes:
        forms: The layout of each output that is kept.
        batch: Samples per call: the micro-batch size of the run, or 1 if batched outputs cannot be
            split into samples.

    Raises:
        MpidlError: The user's code fails, or an output cannot be assigned to samples.
    """

    def __init__(
        self,
        predictor: Predictor,
        source: BatchSource,
        context: Context,
        wanted: Sequence[str] = (),
    ) -> None:
        self._layer = step_layer(predictor.model)
        self._position = replace(position_of(predictor, context), split="predict")
        self._source = source
        train, total = predictor.config.train, len(source)
        self.batch = max(train.global_batch // train.micro_batches, 1)
        count = min(max(self.batch, 2), total)
        batched = self._run(range(count))
        if not batched:
            what = "the module returns no outputs"
            raise ConfigError(what, where=self._layer.title, setting="model.name", remedy=DEFINE)
        for name in wanted:
            if name not in batched:
                what = f"the module has no output {name!r}"
                raise ConfigError(what, option="--output", remedy=nearest(name, list(batched)))
        probes = np.unique(np.linspace(0, total - 1, PROBES).astype(int)).tolist()
        singles = [self._run(range(index, index + 1)) for index in probes]
        self.forms = {
            name: self._find_form(name, batched[name], count, [self._get(s, name) for s in singles])
            for name in wanted or batched
        }
        if self.inseparable:
            self.batch = 1

    @property
    def inseparable(self) -> list[str]:
        """Return the names of the batched outputs that cannot be split into samples."""
        return [name for name, form in self.forms.items() if form.kind not in ("rows", "list")]

    def _run(self, samples: range) -> dict[str, Output]:
        indices: Any = np.arange(samples.start, samples.stop)
        context = replace(self._position, batch=samples.start // self.batch, samples=indices)
        return run_prediction(self._layer, self._source.batch(samples.start, samples.stop), context)

    def _get(self, outputs: dict[str, Output], name: str) -> Output:
        if name not in outputs:
            raise output_error(name, "is missing in some batches", self._layer.title)
        return outputs[name]

    def _find_form(self, name: str, batched: Output, count: int, singles: list[Any]) -> OutputForm:
        kind: Kind
        if isinstance(batched, list):
            kind, values = "list", [*batched]
        elif batched.ndim == 0 and count > 1:
            raise output_error(name, "is one number for the whole batch", self._layer.title)
        elif has_rows(batched := np.atleast_1d(batched), count, singles):
            return OutputForm("rows", batched.shape[1:], batched.dtype.str)
        elif len(batched) == count and all(single.shape[:1] == (1,) for single in singles):
            kind, values = "padded", [single[0] for single in singles]
        else:
            kind, values = "concatenated", singles
        values = [np.atleast_1d(value) for value in values]
        rows = sum(map(len, values)) / len(values)
        return OutputForm(kind, values[0].shape[1:], values[0].dtype.str, rows)

    def compute(self, low: int, high: int) -> dict[str, Output]:
        """Return the outputs of the samples [low, high); `low` is a multiple of `batch`."""
        batches = [range(at, min(at + self.batch, high)) for at in range(low, high, self.batch)]
        self._source.prefetch(batches)
        parts: dict[str, list[NDArray[Any]]] = {name: [] for name in self.forms}
        for samples in batches:
            outputs = self._run(samples)
            for name, arrays in parts.items():
                arrays += self._separate(name, self._get(outputs, name), samples)
        return {
            name: np.concatenate(arrays) if self.forms[name].kind == "rows" else arrays
            for name, arrays in parts.items()
        }

    def _separate(self, name: str, output: Any, samples: range) -> list[NDArray[Any]]:
        """Validate a batch's output and return it as a list of arrays.

        The list has one array for a fixed-size output, and otherwise one array per sample.
        """
        form, count = self.forms[name], len(samples)
        if isinstance(output, list) != (form.kind == "list"):
            raise output_error(name, "is a list in some batches only", self._layer.title)
        if form.kind == "rows":
            if count == 1 and np.squeeze(output).shape == tuple(n for n in form.shape if n != 1):
                output = output.reshape(1, *form.shape)
            arrays, fits = [output], output.shape[:1] == (count,)
        else:
            pieces = [output] if form.kind == "concatenated" else output
            arrays = [np.atleast_1d(piece) for piece in pieces]
            fits = len(arrays) == count
        if fits and all((a.shape[1:], a.dtype.str) == (form.shape, form.dtype) for a in arrays):
            return arrays
        actual = ", ".join(dict.fromkeys(f"{array.dtype} {array.shape}" for array in arrays))
        raise output_error(
            name,
            f"must have values for each sample, with rows of {np.dtype(form.dtype)} {form.shape}, "
            f"but is {actual} for the {count} sample(s) from {samples.start}",
            self._layer.title,
            "for outputs of variable size, let predict_step return a list with a tensor for each "
            "sample; only the first axis of these tensors may vary",
        )
