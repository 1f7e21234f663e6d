"""Inference for Hugging Face models, whose inputs are texts or images.

Each row of a request is one record for `Predictor.prepare`. Rank 0 sends the records of a batch of
requests to a worker, which replies with the outputs of each request, or with its error.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from mpidl.errors import DataError, MpidlError, nearest
from mpidl.inference.results.layout import LENGTHS
from mpidl.serving.protocol.messages import RequestOutputs
from mpidl.serving.protocol.tensors import BYTES, TensorSpec, check_finite, describe_tensor

if TYPE_CHECKING:
    from mpidl.inference.predict import Predictor, PreparedRecord

Fields = dict[str, Any]


class RecordModel:
    """Runs requests of records on a worker.

    Args:
        wanted: Names of the outputs to return; empty for all.
    """

    def __init__(
        self, predictor: Predictor, wanted: Sequence[str], *, allow_nan: bool = False
    ) -> None:
        assert predictor.processor is not None
        self._predictor = predictor
        self._processor = predictor.processor
        self._wanted = wanted
        self._allow_nan = allow_nan

    def describe(self) -> tuple[tuple[TensorSpec, ...], tuple[TensorSpec, ...]]:
        """Return the inputs and outputs."""
        name = self._processor.takes
        inputs = (TensorSpec(name, BYTES, ()),)
        if self._processor.kind in ("causal", "seq2seq"):
            return inputs, ()
        sample = "a" if name == "text" else np.zeros((32, 32, 3), np.uint8)
        outputs = self.run([[{name: sample}]])[0].arrays()
        return inputs, tuple(describe_tensor(name, array) for name, array in outputs.items())

    def run(self, requests: Sequence[Sequence[Fields]]) -> list[RequestOutputs]:
        """Run the records of several requests together. An invalid record fails only its request.

        Raises:
            MpidlError: The model fails, or an output is not finite.
        """
        replies = [RequestOutputs() for _ in requests]
        prepared = [self._prepare(*pair) for pair in zip(requests, replies, strict=True)]
        rows = iter(self._predict([record for records in prepared for record in records]))
        for reply, records in zip(replies, prepared, strict=True):
            if records:
                reply.outputs = stack_outputs([next(rows) for _ in records])
            for name, values in reply.outputs.items():
                if isinstance(values, np.ndarray) and not self._allow_nan:
                    check_finite(name, values)
        return replies

    def _prepare(self, records: Sequence[Fields], reply: RequestOutputs) -> list[PreparedRecord]:
        """Return the model inputs of a request; if one is invalid, record the error in `reply`."""
        prepared = []
        for index, record in enumerate(records):
            fields = {name: decode_text(value) for name, value in record.items()}
            try:
                prepared.append(self._predictor.prepare(fields))
            except MpidlError as error:
                reply.error = f"sample {index}: {error.what}"[:2000]
                reply.is_too_long = error.option == "--truncate"
                return []
        return prepared

    def _predict(self, records: Sequence[PreparedRecord]) -> list[Fields]:
        """Return each record's outputs, in the form of `separate_outputs`."""
        rows: dict[int, Fields] = {}
        for batch in self._predictor.batches(records) if records else ():
            columns = self._predictor.predict_records([records[index] for index in batch])
            if self._processor.kind == "embedding" and records[0].length:
                columns["tokens"] = np.array([records[index].length for index in batch])
            columns = select_outputs(columns, self._wanted)
            rows |= zip(batch, separate_outputs(columns, len(batch)), strict=True)
        return [rows[index] for index in range(len(records))]


def decode_text(value: Any) -> Any:
    """Return BYTES as a string if they are valid UTF-8, which an image file is not."""
    if isinstance(value, list):
        return [decode_text(item) for item in value]
    with suppress(UnicodeDecodeError):
        return value.decode() if isinstance(value, bytes) else value
    return value


def select_outputs(columns: Fields, wanted: Sequence[str]) -> Fields:
    """Return the wanted outputs, or all if none is named. Raises DataError if one is missing."""
    for name in wanted:
        if name not in columns:
            remedy = nearest(name, list(columns))
            raise DataError(f"the model has no output {name!r}", remedy=remedy)
    return {name: columns[name] for name in wanted or columns}


def separate_outputs(columns: Fields, count: int) -> list[Fields]:
    """Return the outputs of each sample. An output of variable size is wrapped in a list."""
    rows: list[Fields] = [{} for _ in range(count)]
    for name, column in columns.items():
        is_list = isinstance(column, list)
        for row, value in zip(rows, column, strict=True):
            row[name] = [value] if is_list and type(value) is not str else value
    return rows


def stack_outputs(rows: Sequence[Fields]) -> Fields:
    """Stack the outputs of a request's samples. Those of variable size are concatenated."""
    outputs: Fields = {}
    for name, first in rows[0].items():
        values = [row[name] for row in rows]
        if isinstance(first, str):
            outputs[name] = values
        elif isinstance(first, list) or len({value.shape for value in values}) > 1:
            outputs |= join_ragged(name, [v[0] if isinstance(v, list) else v for v in values])
        else:
            outputs[name] = np.stack(values)
    return outputs


def join_ragged(name: str, values: Sequence[NDArray[Any]]) -> Fields:
    """Return the concatenation of arrays of variable length, and their lengths."""
    arrays = [np.atleast_1d(value) for value in values]
    return {name: np.concatenate(arrays), name + LENGTHS: np.array(list(map(len, arrays)))}
