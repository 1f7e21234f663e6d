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
        """Return the logits processors that `generate` applies before the caller's processors.

        transformers has no public function for this list. `generate` builds it, and passes it to
        `capture` instead of decoding. `marker` shows where the caller's processors begin.
        """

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
        if processes:
            for index, wanted in enumerate(asked):
                logits[index] = self._process(logits[index : index + 1], wanted)[0]
        if not logits.is_cpu:
            return sample_on_device(logits, asked, self._send)
        return [
            wanted.sampling.choose(scores, wanted.number, wanted.previous)
            for wanted, scores in zip(asked, logits.numpy(), strict=True)
        ]

    def _process(self, logits: Tensor, wanted: WantedToken) -> Tensor:
        prompt = tuple(wanted.previous[: len(wanted.previous) - wanted.number])
        has_penalty = wanted.sampling.repetition_penalty != 1
        processors = self._find_cached(prompt, wanted.limit, wanted.stop, has_penalty)
        ids = self._send(torch.tensor([wanted.previous]))
        processed: Tensor = processors(ids, logits)
        return processed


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
    """Draw a token for each row, by inverting the cumulative distribution of its best tokens.

    For example, the probabilities 0.1, 0.6 and 0.3 have the sorted cumulative sums 0.6, 0.9 and 1.
    top_p = 0.8 keeps the first two, which become 0.67 and 1. A random number of 0.7 then selects
    the second place, which is token 2.
    """
    vocabulary = logits.shape[1]
    settings = []
    for wanted in asked:
        sampling = wanted.sampling
        count = 1  # greedy
        if sampling.temperature:
            count = min(sampling.top_k or vocabulary, vocabulary)
        drawn = sampling.draw(wanted.number)
        settings.append((count, sampling.temperature or 1, sampling.top_p, drawn))
    table = send(torch.tensor(settings, dtype=torch.float64))
    counts, temperatures, top_p, draws = table.split(1, 1)
    descending = logits.topk(max(count for count, *_ in settings)).values

    scaled = descending.double() / temperatures
    is_dropped = torch.arange(scaled.shape[1], device=scaled.device) >= counts
    weights = (scaled - scaled[:, :1]).exp().masked_fill(is_dropped, 0)
    cumulative = (weights / weights.sum(1, keepdim=True)).cumsum(1)

    last_kept = torch.minimum(_count(cumulative < top_p), counts.long() - 1)
    cumulative = cumulative / cumulative.gather(1, last_kept)
    place = torch.minimum(_count(cumulative <= draws), last_kept)
    return _find_token(logits, descending, place)


def _find_token(logits: Tensor, descending: Tensor, place: Tensor) -> Tensor:
    """Return the token at a place of each sorted row. Unlike `topk`, keep ties in token order."""
    value = descending.gather(1, place)
    ties_before = place - _count(descending > value)
    ties_so_far = (logits == value).cumsum(1)
    return (ties_so_far <= ties_before).sum(1)


def _count(mask: Tensor) -> Tensor:
    return mask.sum(1, keepdim=True)
