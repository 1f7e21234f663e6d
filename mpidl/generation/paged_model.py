"""Runs the passes of a transformers decoder, or of one pipeline stage of it, on this rank."""

from __future__ import annotations

import inspect
import sys
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import ExitStack, nullcontext
from functools import partial
from typing import Any, Literal

import msgspec
import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from mpidl.adapter.device import TorchDevice
from mpidl.errors import ConfigError, MpidlError, is_memory_error
from mpidl.generation.paged_attention import (
    PagedCache,
    PagedPass,
    UnsupportedFeatureError,
    describe_mismatch,
)
from mpidl.generation.passes import WantedToken
from mpidl.generation.torch_sampling import ModelSampler
from mpidl.generation.transformers_engine import explain_failure
from mpidl.models.pretrained.model import has_experts, score_tokens, unwrap_adapter
from mpidl.models.pretrained.positions import (
    find_scaled_length,
    find_window,
    scaling_by_length,
    separate_long_rows,
)
from mpidl.parallel.pretrained.shards import TensorShards
from mpidl.parallel.pretrained.stages import DecoderStage
from mpidl.parallel.pretrained.verification import BlockComparison

TaskResult = dict[str, NDArray[Any]]


class StageTask(msgspec.Struct, frozen=True):
    """The work of one pass, which every rank of a model receives.

    Attributes:
        what: "reserve" a KV cache; run a paged pass and "sample" tokens, or return the logits of
            the asked rows as a "probe"; run a plain pass and return its "logits", or "score" texts.
        arrays: The fields of `TokenRows`; for a plain pass, the inputs of the model.
        cache: The id of the KV cache.
        blocks: Its new size.
        window: The window of the layers whose cache is to grow.
        freed: The ids of the caches that are no longer used.
        sequences: The number of rows to which the logits are padded.
        processes: Whether the generation configuration has logits processors.
        poisons: Replace the embedding of the first row with NaN.
        verifies: Check that the split of the model does not change this pass.
    """

    what: Literal["reserve", "sample", "probe", "logits", "score"]
    arrays: dict[str, NDArray[Any]] = {}
    cache: int = 0
    blocks: int = 0
    freed: list[int] = []
    window: int = sys.maxsize
    is_prefill: bool = False
    sequences: int = 0
    asked: list[WantedToken] = []
    processes: bool = False
    poisons: bool = False
    verifies: bool = False


class PagedModel:
    """A transformers decoder or `PeftModel`, with its KV caches on this rank.

    Args:
        stage: The pipeline stage that this rank holds, if the model is split.
        shards: Its slices of the matrices, if they are split.

    Attributes:
        depth: The number of tasks that may be in flight.
        is_split: Whether other ranks hold parts of the model.
        freed: The caches to free with the next "reserve" task.
    """

    depth = 1
    is_split = False

    def __init__(
        self,
        model: Any,
        device: TorchDevice,
        stage: DecoderStage | None = None,
        shards: TensorShards | None = None,
    ) -> None:
        self.model = model
        self.device = device
        self.sampler = ModelSampler(model, device.send)
        self.freed: list[int] = []
        self._inner = unwrap_adapter(model)
        self._stage = stage
        self._shards = shards
        self._caches: dict[int, dict[int, PagedCache]] = defaultdict(dict)  # by id and window
        self._arguments = inspect.signature(self._inner.forward).parameters
        self._selects_rows = "logits_to_keep" in self._arguments

    def submit(self, task: StageTask) -> Callable[[], TaskResult]:
        """Start a task; return a function that returns its result or raises its error."""
        return partial(self.run, task)

    def start_scoring(self, inputs: Mapping[str, Tensor]) -> Callable[[], TaskResult]:
        """Start to compute the negative log-likelihoods of a batch from `Processor.collate`."""
        names = inputs.keys() & {"labels", *self._arguments}
        waits = [
            self.submit(StageTask("score", {name: part[name].cpu().numpy() for name in names}))
            for part in separate_long_rows(self._inner, inputs)
        ]
        return partial(_join_results, waits)

    def run(self, task: StageTask, hidden: NDArray[Any] | None = None) -> TaskResult:
        """Run this rank's part of a task. A stage before the last returns only "hidden".

        Args:
            hidden: The hidden states from the previous stage.

        Raises:
            MpidlError: The pass has failed.
        """
        try:
            with self.device.working(), torch.no_grad():
                if task.what == "reserve":
                    for cache in task.freed:
                        self._caches.pop(cache, None)
                    caches = self._caches[task.cache]
                    caches.setdefault(task.window, PagedCache()).reserve(task.blocks)
                    return {}
                if task.verifies:
                    return self._verify_split(partial(self._run_plain, task, hidden))
                if task.what in ("logits", "score"):
                    return self._run_plain(task, hidden)
                return self._run_paged(task, hidden)
        except MpidlError:
            raise
        except UnsupportedFeatureError as error:
            raise ConfigError(str(error)) from error
        except Exception as error:
            if task.what == "probe" and not is_memory_error(error):
                raise ConfigError(describe_mismatch(error)) from error
            action = "score the texts" if task.what == "score" else "generate"
            raise explain_failure(error, action) from error

    def _verify_split(self, forward: Callable[[], TaskResult]) -> TaskResult:
        with nullcontext() if self._stage is None else self._stage.checking_arguments():
            if self._shards is None:
                return forward()
            return BlockComparison(self.model, self._shards).run(forward)

    def _forward(self, hidden: NDArray[Any] | None, rows: int, **inputs: Any) -> Any:
        """Return the logits; on a stage before the last, the `rows` first hidden states."""
        forward = partial(self.model, **inputs, use_cache=False, return_dict=True)
        if self._stage is None:
            return forward().logits
        return self._stage.run(lambda: forward().logits, hidden, rows)

    def _run_plain(self, task: StageTask, hidden: NDArray[Any] | None) -> TaskResult:
        inputs = {name: self._send(array) for name, array in task.arrays.items()}
        labels = inputs.pop("labels", None)
        with scaling_by_length(self._inner):
            logits = self._forward(hidden, inputs["input_ids"].shape[1], **inputs)
        if isinstance(logits, np.ndarray):
            return {"hidden": logits}
        outputs = {"logits": logits.float()} if labels is None else score_tokens(logits, labels)
        return {name: tensor.cpu().numpy() for name, tensor in outputs.items()}

    def _run_paged(self, task: StageTask, hidden: NDArray[Any] | None) -> TaskResult:
        current = PagedPass(
            task.arrays,
            self._caches[task.cache],
            self.device.send,
            is_prefill=task.is_prefill,
            is_exact=self.device.kind == "cpu",
        )
        wanted = np.zeros(max(task.sequences, len(task.asked)) if task.asked else 0, np.int64)
        wanted[: len(task.asked)] = [token.row for token in task.asked]
        selected = self._send(wanted)
        inputs = {
            "input_ids": current.tokens[None],
            "position_ids": current.positions[None],
            # Without a mask, transformers would take the rows for packed sequences.
            "attention_mask": torch.ones_like(current.tokens)[None],
        }
        if self._selects_rows:
            inputs["logits_to_keep"] = selected
        with ExitStack() as stack:
            stack.enter_context(current.active(self._inner.config.get_text_config()))
            if "lengths" in task.arrays:
                lengths = self._send(task.arrays["lengths"])
                stack.enter_context(scaling_by_length(self._inner, lengths))
            if task.poisons:
                embedding = self._inner.get_input_embeddings()
                stack.enter_context(embedding.register_forward_hook(_poison_first_row))
            logits = self._forward(hidden, current.count, **inputs)
        if task.what == "probe":
            self._check_calls(current)
        if isinstance(logits, np.ndarray):
            return {"hidden": logits}
        if not task.asked:
            return {}
        logits = (logits[0] if self._selects_rows else logits[0, selected])[: len(task.asked)]
        if task.what == "probe":
            return {"logits": logits.float().cpu().numpy()}
        tokens = self.sampler.sample(logits, task.asked, processes=task.processes)
        return {"tokens": np.array(tokens, np.int64)}

    def _check_calls(self, current: PagedPass) -> None:
        if not current.calls:
            raise UnsupportedFeatureError(
                "its layers do not use the attention interface of transformers"
            )
        config = self._inner.config.get_text_config()
        is_uniform = hasattr(type(config), "sliding_window") and not hasattr(config, "layer_types")
        slides = 0 < find_window(self._inner) < find_scaled_length(self._inner)
        if is_uniform and slides and not current.has_window:  # as in Moshi
            raise UnsupportedFeatureError("its sliding window is not part of its attention mask")
        if current.is_exact and not current.expert_calls and has_experts(self._inner):
            raise UnsupportedFeatureError("it does not use the experts interface of transformers")

    def _send(self, array: NDArray[Any]) -> Tensor:
        return self.device.send(torch.tensor(array))


def _join_results(waits: list[Callable[[], TaskResult]]) -> TaskResult:
    results = [wait() for wait in waits]
    return {name: np.concatenate([result[name] for result in results]) for name in results[0]}


def _poison_first_row(module: torch.nn.Module, inputs: object, output: Tensor) -> Tensor:
    poisoned = output.clone()
    poisoned[:, :1] = torch.nan
    return poisoned
