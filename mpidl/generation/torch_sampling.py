"""Samples tokens from the logits of a transformers model, after its own logits processors."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any

import torch
from torch import Tensor
from transformers import LogitsProcessorList

from mpidl.generation.passes import WantedToken
from mpidl.generation.sampling import non_finite_logits
from mpidl.generation.transformers_engine import generate_options

Send = Callable[[Tensor], Tensor]
CACHED_REQUESTS = 1024  # whose logits processors are kept


class ModelSampler:
    """Applies a model's generation configuration as `TransformersEngine` does, and samples.

    Args:
        send: Copies a tensor to the model's device.
    """

    def __init__(self, model: Any, send: Send) -> None:
        self._model = model
        self._send = send
        self._find_cached = lru_cache(CACHED_REQUESTS)(self.find_processors)

    def find_processors(
        self, prompt: tuple[int, ...], limit: int, stop: frozenset[int], has_penalty: bool
    ) -> LogitsProcessorList:
        """Return the logits processors that `generate` applies before the caller's processors."""

        def marker(ids: Tensor, scores: Tensor) -> Tensor:
            return scores

        def capture(model: Any, input_ids: Tensor, logits_processor: Any, **others: Any) -> Any:
            return logits_processor[: logits_processor.index(marker)]

        ids = self._send(torch.tensor([prompt]))
        processors = self._model.generate(
            input_ids=ids,
            attention_mask=torch.ones_like(ids),
            logits_processor=LogitsProcessorList([marker]),
            custom_generate=capture,
            **generate_options(limit, stop, has_penalty=has_penalty),
        )
        return LogitsProcessorList(processors)

    def sample(self, logits: Tensor, asked: Sequence[WantedToken], *, processes: bool) -> list[int]:
        """Return a token for each row of `logits`, which may be modified.

        Args:
            processes: Whether the generation configuration has any logits processors.
        """
        logits = logits.float()
        for index, wanted in enumerate(asked if processes else ()):
            prompt = tuple(wanted.previous[: len(wanted.previous) - wanted.number])
            has_penalty = wanted.sampling.repetition_penalty != 1
            processors = self._find_cached(prompt, wanted.limit, wanted.stop, has_penalty)
            ids = self._send(torch.tensor([wanted.previous]))
            logits[index] = processors(ids, logits[index : index + 1])[0]
        if not logits.is_cpu:
            return sample_on_device(logits, asked, self._send)
        return [
            wanted.sampling.choose(scores, wanted.number, wanted.previous)
            for wanted, scores in zip(asked, logits.numpy(), strict=True)
        ]


def sample_on_device(logits: Tensor, asked: Sequence[WantedToken], send: Send) -> list[int]:
    """Compute `Sampling.choose` for all rows at once, and copy only the tokens to the host."""
    is_finite = logits.amax(1).isfinite()
    for index, wanted in enumerate(asked):
        if (penalty := wanted.sampling.repetition_penalty) != 1:
            seen = send(torch.tensor(wanted.previous))
            scores = logits[index, seen]
            logits[index, seen] = torch.where(scores < 0, scores * penalty, scores / penalty)
    if any(wanted.sampling.temperature for wanted in asked):
        tokens = _draw_tokens(logits, asked, send)
    else:
        tokens = logits.argmax(1)
    chosen: list[int] = tokens.masked_fill(~is_finite, -1).tolist()
    if min(chosen) < 0:
        raise non_finite_logits()
    return chosen


def _draw_tokens(logits: Tensor, asked: Sequence[WantedToken], send: Send) -> Tensor:
    vocabulary = logits.shape[1]
    settings = []
    for wanted in asked:
        sampling = wanted.sampling
        count = min(sampling.top_k or vocabulary, vocabulary) if sampling.temperature else 1
        drawn = sampling.draw(wanted.number)
        settings.append((count, sampling.temperature or 1, sampling.top_p, drawn))
    table = send(torch.tensor(settings, dtype=torch.float64))
    counts, temperatures, top_p, draws = table.split(1, 1)
    descending = logits.topk(max(count for count, *_ in settings)).values
    exact = descending.double() / temperatures
    is_dropped = torch.arange(exact.shape[1], device=exact.device) >= counts
    weights = (exact - exact[:, :1]).exp().masked_fill(is_dropped, 0)
    total = (weights / weights.sum(1, keepdim=True)).cumsum(1)
    last = torch.minimum((total < top_p).sum(1, keepdim=True), counts.long() - 1)
    place = torch.minimum((total / total.gather(1, last) <= draws).sum(1, keepdim=True), last)
    value = descending.gather(1, place)
    ties_before = place - (descending > value).sum(1, keepdim=True)
    return ((logits == value).cumsum(1) <= ties_before).sum(1)  # equal logits are in token order
