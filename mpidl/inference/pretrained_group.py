"""A Hugging Face language model that is split over a group of ranks, by layers and by matrices.

The leader starts a task in the first stage. Each rank passes it on, with its hidden states, to the
rank that holds the same slices of the next stage, and the last stage replies to the leader. The
leader need not wait for a reply before it starts the next task, so all stages can work at once. An
error travels the same way, and fails only its task.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np
import torch
from numpy.typing import NDArray

from mpidl.backend import Ops
from mpidl.comm import objects
from mpidl.config import ModelConfig
from mpidl.errors import ConfigError, MpidlError
from mpidl.generation.paged_engine import advise_split, compute_plain_logits
from mpidl.generation.paged_model import PagedModel, StageTask, TaskResult
from mpidl.inference.any_model import open_loaded_model
from mpidl.inference.loaded import Replicated
from mpidl.inference.predict import Predictor
from mpidl.inference.source import ModelOptions, ModelSource
from mpidl.models.pretrained.model import find_folder_kind
from mpidl.parallel.pretrained.loading import loading_part
from mpidl.parallel.pretrained.shards import TensorShards
from mpidl.parallel.pretrained.stages import USE_SHARD, DecoderStage
from mpidl.parallel.ranks import Division


class StageLinks(NamedTuple):
    """How the ranks of a `ModelGroup` reach each other.

    Attributes:
        hand_over: Sends an encoded `_Handoff` to ranks, which pass it to `relay`.
        receive: Waits for a message with a tag, and decodes it as a type.
        abort_if_stuck: Returns a context that ends the job if it lasts too long after an error.
    """

    hand_over: Callable[[Sequence[int], bytes], None]
    reply_tag: int
    receive: Callable[[int, Any], Any]
    abort_if_stuck: Callable[[Exception | None], AbstractContextManager[None]]


class _Handoff(msgspec.Struct):
    """A task with the result or the error of the previous stage; in a reply, of the last."""

    task: StageTask | None = None
    result: dict[str, NDArray[Any]] = {}
    error: objects.ErrorRecord | None = None


class _Split(Replicated):
    """Places one stage, and one slice of its matrices, on each rank."""

    def __init__(self, division: Division) -> None:
        mesh = division.mesh
        self.stage = (
            DecoderStage(division.at.pipeline, mesh.pipeline) if mesh.pipeline > 1 else None
        )
        self.shards = TensorShards(division.tensor, advise_split) if mesh.tensor > 1 else None

    def check_rebuilding(self, action: str) -> None:
        what = f"tensor=N and pipeline=N cannot {action}"
        raise ConfigError(what, option="--parallel", remedy="give a file of records")

    def open_module(
        self, source: ModelSource, options: ModelOptions, config: ModelConfig, ops: Ops
    ) -> Any:
        assert source.folder is not None
        if options.pooling or options.modality or find_folder_kind(source.folder) != "causal":
            what = "tensor=N and pipeline=N support only Hugging Face models that generate text"
            raise ConfigError(f"{what} without an encoder", option="--parallel", remedy=USE_SHARD)
        try:
            with loading_part(self.stage, self.shards):
                module = super().open_module(source, options, config, ops)
        except ConfigError as error:
            owner = getattr(error.__cause__, "obj", None)  # of a missing attribute
            if self.stage is None or not isinstance(owner, torch.nn.Module):
                raise
            what = f"the model needs the layers of other stages while it loads: {error.__cause__}"
            raise ConfigError(what, option="--parallel", remedy=USE_SHARD) from error
        if self.shards is not None:
            self.shards.connect(module)
        return module


class PretrainedPart(PagedModel):
    """This rank's part of the model. The constructor is collective.

    Attributes:
        predictor: On the leader, a predictor whose passes run on all ranks.

    Raises:
        ConfigError: The model cannot be split in this way.
    """

    is_split = True

    def __init__(
        self, path: Path, backend: str, options: ModelOptions, division: Division, links: StageLinks
    ) -> None:
        context = division.context
        mesh = division.mesh
        if mesh.model != mesh.pipeline * mesh.tensor:
            what = "a Hugging Face model can be split only by tensor=N and pipeline=N"
            raise ConfigError(what, option="--parallel", remedy="omit the other axes", agreed=True)
        placement = _Split(division)
        loaded = open_loaded_model(path, context, backend, options, placement)
        super().__init__(loaded.network.model, loaded.device, placement.stage, placement.shards)
        loaded.split = self
        loaded.network.predict_inputs = self._score
        self.predictor = Predictor(loaded)
        self.depth = mesh.pipeline
        self._links = links
        self._comm = context.comm
        group = division.tensor
        self._peers = replace(context, comm=group.comm, rank=group.rank, size=group.size)
        stage, shard = division.at.pipeline, division.at.tensor
        places = context.allgather_object((stage, shard), tuple[int, int])
        self._first_stage = [places.index((0, index)) for index in range(1, mesh.tensor)]
        self._next = [rank for rank, place in enumerate(places) if place == (stage + 1, shard)]
        self._unanswered: deque[list[_Handoff]] = deque()  # each list gets the reply to one task
        self._replies: list[tuple[Any, NDArray[np.uint8]]] = []  # that are being sent

    # --- the leader ---
    def check(self) -> None:
        """Check that the stages and the shards compute what the whole model does."""
        try:
            is_nan = np.isnan(compute_plain_logits(self, verifies=True)).any()
            problem = "its logits are NaN" if is_nan else ""
        except MpidlError as error:
            if type(error) is not MpidlError:
                raise
            problem = str(error.what).partition("\n")[0].removeprefix("the model cannot generate: ")
        if problem:
            what = f"the model does not work when it is split: {problem}"
            remedy = USE_SHARD
            if self._shards is not None and self._stage is None:
                remedy = self._shards.remedy
            raise ConfigError(what, option="--parallel", remedy=remedy)

    def submit(self, task: StageTask) -> Callable[[], TaskResult]:
        handoff = _Handoff(task)
        if self._first_stage:
            self._links.hand_over(self._first_stage, objects.pack(handoff))
        outcome = self._compute(handoff)
        if not self._next:
            return partial(self._wait, [outcome])
        self._links.hand_over(self._next, objects.pack(outcome))
        self._unanswered.append([])
        return partial(self._wait, self._unanswered[-1])

    def _wait(self, reply: list[_Handoff]) -> TaskResult:
        while not reply:
            self._receive_reply()
        if reply[0].error is not None:
            raise reply[0].error.error()
        return reply[0].result

    def _receive_reply(self) -> None:
        self._unanswered.popleft().append(self._links.receive(self._links.reply_tag, _Handoff))

    def drain(self) -> None:
        """Wait until no task is in flight."""
        while self._unanswered:
            self._receive_reply()

    def _score(self, inputs: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        return {name: torch.tensor(array) for name, array in self.start_scoring(inputs)().items()}

    # --- all ranks ---
    def relay(self, encoded: bytes) -> None:
        """Run this follower's part of a task, and pass the outcome on."""
        outcome = self._compute(objects.unpack(encoded, _Handoff))
        if self._next:
            self._links.hand_over(self._next, objects.pack(outcome))
        elif self.depth > 1 and self._peers.is_root:
            # A blocking send could close a cycle: the leader may be sending to a busy stage.
            reply = np.frombuffer(objects.pack(_Handoff(None, outcome.result, outcome.error)), "u1")
            self._replies = [pair for pair in self._replies if not pair[0].Test()]
            self._replies.append((self._comm.Isend(reply, 0, self._links.reply_tag), reply))

    def _compute(self, handoff: _Handoff) -> _Handoff:
        """Run a task on all ranks of this stage, unless an earlier stage has failed."""
        if handoff.task is None or handoff.error is not None:
            return handoff
        error = None
        result: TaskResult = {}
        try:
            result = self.run(handoff.task, handoff.result.get("hidden"))
        except MpidlError as caught:
            error = caught
        try:
            with self._links.abort_if_stuck(error):
                self._peers.raise_on_all(error, "using the model")
        except MpidlError as shared:
            return _Handoff(error=objects.ErrorRecord.of(shared.replace(agreed=False)))
        return _Handoff(handoff.task, result)

    def close(self) -> None:
        """Finish sending, after the leader has received all replies."""
        for request, _ in self._replies:
            request.Wait()
