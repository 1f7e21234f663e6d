"""Samples tokens of a transformers model as mpidl 0.4.0 did, for `MPIDL_COMPAT=0.4.0`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
import transformers
from numpy.typing import NDArray

from mpidl.generation.sampling import Sampling, non_finite_logits
from mpidl.nn.torch.device import seed_of


class TorchSampler:
    """Draws the tokens of one completion as `generate(do_sample=True)` does on a CPU."""

    def __init__(self, sampling: Sampling) -> None:
        self._generator = torch.Generator().manual_seed(seed_of([sampling.seed]))
        self._processors: list[Any] = [
            transformers.RepetitionPenaltyLogitsProcessor(float(sampling.repetition_penalty)),
            transformers.TemperatureLogitsWarper(float(sampling.temperature)),
        ]
        if sampling.top_k:
            self._processors.append(transformers.TopKLogitsWarper(sampling.top_k))
        if sampling.top_p < 1:
            self._processors.append(transformers.TopPLogitsWarper(sampling.top_p))

    def choose(self, logits: NDArray[Any], number: int, previous: Sequence[int]) -> int:
        """Sample the next token; see `Sampling.choose`."""
        if not np.isfinite(logits.max()):
            raise non_finite_logits()
        ids = torch.tensor([previous], dtype=torch.int64)
        scores = torch.tensor(logits[None])
        for processor in self._processors:
            scores = processor(ids, scores)
        return int(torch.multinomial(scores.softmax(-1), 1, generator=self._generator))
