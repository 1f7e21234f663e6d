"""Encodes the batches of a model as messages to its workers, and decodes their replies."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from mpidl.comm import codec
from mpidl.errors import MpidlError
from mpidl.serving.protocol.errors import InvalidRequest, TooLong
from mpidl.serving.protocol.messages import (
    Buffer,
    Head,
    Kind,
    RequestOutputs,
    TensorBatch,
    pack_values,
)
from mpidl.serving.scheduling.batcher import ModelWorkload, Pending
from mpidl.serving.scheduling.stats import ModelStatistics


@dataclass(eq=False)
class BatchWorkload(ModelWorkload):
    """The scheduling state of a model whose requests are named tensors.

    Attributes:
        stats: The statistics of this model version.
        last_success: The latest batch that has succeeded, which health checks repeat.
    """

    stats: ModelStatistics | None = None
    last_success: Sequence[Pending] = ()

    def pack(self, number: int, batch: Sequence[Pending]) -> Buffer:
        """Encode requests of one form as a message to a worker, with the message id `number`."""
        inputs: dict[str, Any] = {}
        for position, (name, first) in enumerate(batch[0].inputs):
            arrays = [request.inputs[position][1] for request in batch]
            if first.dtype == object:
                inputs[name] = [item for array in arrays for item in array.tolist()]
            else:
                inputs[name] = codec.Concatenated(arrays) if len(batch) > 1 else first
        rows = [request.rows for request in batch]
        head = Head(Kind.BATCH, self.handle, number, sum(rows))
        return pack_values(head, TensorBatch(inputs, rows, batch[0].seed))

    def unpack(self, head: Head, body: Buffer, batch: Sequence[Pending]) -> list[Any]:
        """Return each request's outputs or error. Raises MpidlError if the reply is malformed."""
        replies: list[RequestOutputs] = codec.unpack_buffer(body, list[RequestOutputs])
        if len(replies) != len(batch):
            raise MpidlError(f"expected outputs for {len(batch)} requests, got {len(replies)}")
        if self.stats is not None:
            waited = [request.started - request.queued for request in batch]
            self.stats.add_batch(head.rows, waited, (head.input, head.infer, head.output))
        if not any(reply.error for reply in replies) and batch[0].rows:
            self.last_success = [request.copy_inputs() for request in batch]
        return [
            (TooLong if reply.is_too_long else InvalidRequest)(reply.error)
            if reply.error
            else reply.arrays()
            for reply in replies
        ]


@dataclass(eq=False)
class RecordWorkload(BatchWorkload):
    """The scheduling state of a Hugging Face model, whose requests are lists of records."""

    def pack(self, number: int, batch: Sequence[Pending]) -> Buffer:
        head = Head(Kind.RECORDS, self.handle, number, sum(request.rows for request in batch))
        return pack_values(head, [request.inputs for request in batch])
