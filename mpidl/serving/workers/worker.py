"""A rank that computes: answers one message after the other."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

from mpidl.comm.context import Context
from mpidl.errors import DataError
from mpidl.inference.model_group import ModelGroup
from mpidl.inference.predict import Predictor
from mpidl.serving.garbage import settle
from mpidl.serving.protocol.messages import (
    Buffer,
    Head,
    Kind,
    Load,
    TextStep,
    describe_error,
    pack,
    pack_object,
    set_head,
    split,
    unpack,
    unpack_object,
)
from mpidl.serving.workers.model import ServedModel, alone


class WorkerRank:
    """The models of a rank.

    Args:
        group: The ranks that help this one, where models are too large for one; None: it is alone.
    """

    def __init__(self, context: Context, group: ModelGroup | None = None) -> None:
        self._context = alone(context)
        self._group = group
        self._models: dict[int, ServedModel] = {}

    def answer(self, message: Buffer) -> Buffer | None:
        """The answer to a message; None: the rank is to end.

        An error becomes an answer: the rank goes on.
        """
        head, body = unpack(message)
        if head.kind == Kind.STOP:
            if self._group is not None:
                self._group.end()
            return None
        done = Head(Kind.DONE, head.handle, head.number, head.rows)
        try:
            if head.kind == Kind.BATCH:
                return self._compute(done, body)
            if head.kind == Kind.STEP:
                return self._step(done, unpack_object(body, TextStep))
            if head.kind == Kind.LOAD:
                self._models[head.handle] = self._open(unpack_object(body, Load))
                settle()
                return pack_object(done, self._models[head.handle].about)
            served = self._models.pop(head.handle, None)
            if served is not None and self._group is not None:
                self._group.close(served.predictor)
            settle()
            return pack(done)
        except Exception as error:
            return pack_object(done._replace(kind=Kind.FAILED), describe_error(error))

    def _open(self, load: Load) -> ServedModel:
        path, backend = Path(load.path), load.backend
        if self._group is not None:
            predictor = self._group.open(path, backend)
            try:
                return ServedModel(load, predictor)
            except Exception:
                self._group.close(predictor)
                raise
        return ServedModel(load, Predictor(path, self._context, backend=backend))

    def _step(self, done: Head, step: TextStep) -> Buffer:
        start = time.perf_counter_ns()
        texts = self._models[done.handle].texts
        if texts is None:
            raise DataError("the model writes no texts")
        stepped = texts.step(step)
        return pack_object(done._replace(infer=time.perf_counter_ns() - start), stepped)

    def _compute(self, done: Head, body: Any) -> Buffer:
        start = time.perf_counter_ns()
        model = self._models[done.handle]
        inputs = split(body, model.about.inputs, done.rows)
        before = time.perf_counter_ns()
        outputs, nanoseconds = model.run(inputs)
        after = time.perf_counter_ns()
        done = done._replace(input=before - start, infer=nanoseconds)
        answer = pack(done, outputs)
        set_head(answer, done._replace(output=time.perf_counter_ns() - after))
        return answer
