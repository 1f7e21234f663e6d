"""Runs a user's PyTorch module on whole tensors, and assigns its outputs to the requests."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from mpidl.base.log import logger
from mpidl.errors import ConfigError, DataError, MpidlError
from mpidl.inference.predict import Predictor
from mpidl.inference.runner import RandomStream, remove_names, share_array
from mpidl.serving.protocol.messages import Load, RequestOutputs, TensorBatch
from mpidl.serving.protocol.tensors import (
    BYTES,
    TensorSpec,
    check_finite,
    is_surely_finite,
    name_datatype,
)
from mpidl.serving.workers.records import (
    Fields,
    decode_text,
    join_ragged,
    select_outputs,
    separate_outputs,
    stack_outputs,
)


class ModuleModel:
    """A module with `predict_step` or `forward`, which has no built-in task.

    Attributes:
        has_batch_axis: Whether the first axis of all tensors counts the samples.
    """

    def __init__(self, predictor: Predictor, load: Load) -> None:
        self.predictor = predictor
        self.has_batch_axis = load.max_batch_size > 0
        self._load = load
        self._runner = predictor.loaded.runner
        self._runner.copies_outputs = False  # the reply copies them
        self._position = replace(predictor.position, split="predict")
        self._stream = RandomStream(self._runner.device)
        self._collates = bool(predictor.config.data.collate)
        self._max_rows = predictor.options.batch_size

    def run(self, batch: TensorBatch) -> list[RequestOutputs]:
        """Return the outputs of each request of a batch.

        Raises:
            MpidlError: The module fails, or an output is invalid.
        """
        keeps_nan = self._find_nan(batch)  # the module may overwrite its inputs
        try:
            results = self.compute(batch)
        except MpidlError as error:
            if not (missing := _find_missing_key(error, batch.inputs)):
                raise
            names = ", ".join(repr(name[:80]) for name in batch.inputs)
            what = f"the module reads the input {missing[:80]!r}, but the request has only {names}"
            return [RequestOutputs(error=what) for _ in batch.rows]
        return [
            RequestOutputs(self._check(outputs, keeps_nan=keeps))
            for outputs, keeps in zip(results, keeps_nan, strict=True)
        ]

    def _find_nan(self, batch: TensorBatch) -> list[bool]:
        """Return for each request whether its inputs have NaN, which its outputs may then keep."""
        has_nan = [False] * len(batch.rows)
        for values in () if self._load.allow_nan else batch.inputs.values():
            if isinstance(values, list) or is_surely_finite(values):
                continue
            is_nan = np.isnan(values)
            for index, rows in enumerate(_slice_rows(batch.rows)):
                has_nan[index] |= bool((is_nan[rows] if self.has_batch_axis else is_nan).any())
        return has_nan

    def compute(self, batch: TensorBatch, fields: Fields | None = None) -> list[Fields]:
        """Return the unchecked outputs of each request.

        Args:
            fields: An empty dict that passes the inputs to the module, to observe their use.
        """
        stream = self._stream
        if batch.seed is not None:
            stream = RandomStream(self._runner.device, batch.seed)
        if not self.has_batch_axis:
            return [_flatten(self._call(batch.inputs, 1, stream, fields))]
        if batch.rows == [0]:
            return [self._compute_empty(batch.inputs, stream)]
        try:
            return self._compute_passes(batch, self._max_rows, stream, fields)
        except MpidlError as error:
            # The module of a run with micro-batches of one sample has never seen a larger batch.
            is_single = self.predictor.has_run and self.predictor.batch_size == 1
            if self._max_rows or not is_single or len(batch.rows) > 1 or batch.rows[0] == 1:
                raise
            results = self._compute_passes(batch, 1, stream, fields)
            logger.warning(
                f"{error.what}\n  the samples of this request ran one at a time, as in training; "
                "to do so from the start, set options.batch_size = 1"
            )
            return results

    def _compute_passes(
        self, batch: TensorBatch, max_rows: int, stream: RandomStream, fields: Fields | None
    ) -> list[Fields]:
        """Run whole requests together, and cut only a request that has more than `max_rows`."""

        def run_pass(start: int, count: int) -> Fields:
            self._runner.copies_outputs = start + count < sum(batch.rows)  # another pass follows
            inputs = _take_rows(batch.inputs, slice(start, start + count))
            return self._runner.split_rows(self._call(inputs, count, stream, fields), count)

        results: list[Fields] = []
        start = 0
        for counts in _group_requests(batch.rows, max_rows):
            total = sum(counts)
            if not max_rows or total <= max_rows:
                columns = run_pass(start, total)
                results += [_flatten(_take_rows(columns, rows)) for rows in _slice_rows(counts)]
            else:
                lows = range(0, total, max_rows)
                sizes = [min(max_rows, total - low) for low in lows]
                parts = [run_pass(start + low, size) for low, size in zip(lows, sizes, strict=True)]
                results.append(_join_passes(parts, sizes))
            start += total
        return results

    def _compute_empty(self, inputs: Fields, stream: RandomStream) -> Fields:
        """Return outputs without rows. If the module rejects an empty batch, it gets one sample."""
        try:
            return _flatten(self._call(inputs, 0, stream))
        except MpidlError:
            sample = {
                name: [b""] if isinstance(values, list) else _fill_row(values)
                for name, values in inputs.items()
            }
        outputs = _flatten(self._runner.split_rows(self._call(sample, 1, stream), 1))
        return _take_rows(outputs, slice(0))

    def _call(
        self, inputs: Fields, count: int, stream: RandomStream, fields: Fields | None = None
    ) -> Fields:
        """Run one forward pass on `count` samples."""
        if self._collates:
            records = [self.predictor.prepare(_take_record(inputs, row)) for row in range(count)]
            with stream.drawing():
                batch = self.predictor.collate(records, range(count))
        else:
            inputs = self.predictor._step_arrays.complete(inputs)
            fields = {} if fields is None else fields
            for name, values in inputs.items():
                is_text = isinstance(values, list)
                fields[name] = decode_text(values) if is_text else share_array(values)
            batch = remove_names(fields)
        if len(self._position.samples) != count:
            samples: Any = np.arange(count)
            self._position = replace(self._position, samples=samples)
        columns = self._runner.predict(batch, self._position, stream)
        return select_outputs(columns, self._load.outputs)

    def _check(self, outputs: Fields, *, keeps_nan: bool) -> Fields:
        """Return the outputs that a request gets. Raises MpidlError if one is invalid."""
        if declared := self._load.declared_outputs:
            outputs = select_outputs(outputs, [spec.name for spec in declared])
            outputs = {spec.name: self._convert(spec, outputs[spec.name]) for spec in declared}
        for name, values in outputs.items():
            if isinstance(values, list):
                continue
            if values.dtype.kind == "c":
                what = f"the output {name!r} is complex, which the protocol cannot represent"
                raise DataError(what, remedy="return its real and imaginary parts")
            if not self._load.allow_nan:
                check_finite(name, values, keeps_nan=keeps_nan)
        return outputs

    def _convert(self, spec: TensorSpec, values: Any) -> Any:
        """Return an output in its declared dtype, to which only floats may be rounded."""
        array = np.asarray(values, str if isinstance(values, list) else None)
        if (spec.datatype == BYTES) == isinstance(values, list) and array.dtype.kind != "c":
            fits = spec.fits(array.shape[1:] if self.has_batch_axis else array.shape)
            if fits and spec.datatype == BYTES:
                return values
            with np.errstate(over="ignore", invalid="ignore"):
                converted = array.astype(spec.dtype, copy=False)
            if fits and (spec.dtype.kind in "fV" or np.array_equal(converted, array)):
                return converted
        actual = array.dtype.name if array.dtype.kind == "c" else name_datatype(array)
        raise ConfigError(
            f"the output {spec.name!r} must be {spec.datatype} of shape "
            f"{spec.full_shape(self._load.max_batch_size)}, but is {actual} of shape "
            f"{list(array.shape)}",
            remedy="correct its declaration in models.toml",
            column=spec.name,
        )


def _slice_rows(counts: Sequence[int]) -> Iterator[slice]:
    for count, end in zip(counts, itertools.accumulate(counts), strict=True):
        yield slice(end - count, end)


def _take_rows(columns: Fields, rows: slice) -> Fields:
    return {name: column[rows] for name, column in columns.items()}


def _take_record(inputs: Fields, row: int) -> Fields:
    return {
        name: decode_text(values[row]) if isinstance(values, list) else values[row, ...]
        for name, values in inputs.items()
    }


def _fill_row(empty: Any) -> Any:
    return np.ones((1, *empty.shape[1:]), empty.dtype)


def _group_requests(rows: Sequence[int], max_rows: int) -> list[list[int]]:
    """Group consecutive row counts into passes of at most `max_rows`; a larger count is alone."""
    groups: list[list[int]] = []
    room = 0
    for count in rows:
        if not groups or (max_rows and count > room):
            groups.append([])
            room = max_rows
        groups[-1].append(count)
        room -= count
    return groups


def _flatten(columns: Fields) -> Fields:
    """Replace each list of arrays by their concatenation and their lengths."""
    outputs: Fields = {}
    for name, column in columns.items():
        if isinstance(column, list) and not isinstance(column[0], str):
            outputs |= join_ragged(name, column)
        else:
            outputs[name] = column
    return outputs


def _join_passes(parts: Sequence[Fields], counts: Sequence[int]) -> Fields:
    """Return the outputs of a request that has taken several passes."""
    outputs: Fields = {}
    for name in parts[0]:
        columns = [select_outputs(part, [name])[name] for part in parts]
        shapes = {None if isinstance(column, list) else column.shape[1:] for column in columns}
        if len(shapes) == 1 and None not in shapes:
            outputs[name] = np.concatenate(columns)
        else:
            pairs = zip(columns, counts, strict=True)
            outputs |= stack_outputs(
                [row for c, n in pairs for row in separate_outputs({name: c}, n)]
            )
    return outputs


def _find_missing_key(error: BaseException, inputs: Fields) -> str:
    """Return the input name whose lookup has caused an error, or ""."""
    while error.__cause__ is not None:
        error = error.__cause__
    key = error.args[0] if type(error) is KeyError and error.args else None
    if not isinstance(key, str) or key in inputs or error.__traceback__ is None:
        return ""
    traceback = error.__traceback__
    while traceback.tb_next is not None:
        traceback = traceback.tb_next
    # The lookup is taken for one in the batch only if the failing function holds the batch.
    variables = traceback.tb_frame.f_locals.values()
    has_batch = any(isinstance(v, dict) and v.keys() >= inputs.keys() for v in variables)
    return key if has_batch else ""
