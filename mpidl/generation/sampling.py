"""Samples the next token from the model's logits."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.errors import ConfigError, MpidlError


def non_finite_logits() -> MpidlError:
    """Return the error for logits from which no token can be sampled."""
    return MpidlError(
        "cannot generate: the model produced logits that are not finite",
        remedy="check that training did not diverge, or use an earlier checkpoint",
    )


@dataclass(frozen=True)
class Sampling:
    """Sampling parameters for text generation.

    Attributes:
        temperature: Divides the logits. 0 selects greedy decoding.
        top_k: Sample only from the k most probable tokens. 0 disables it.
        top_p: Nucleus sampling: sample only from the most probable tokens with this total
            probability (Holtzman et al., 2020).
        seed: Random seed. The result does not depend on other requests in the batch.
        repetition_penalty: Divides the positive logits, and multiplies the negative logits, of
            tokens that occur in the prompt or the completion (Keskar et al., 2019). 1 disables it.
    """

    temperature: float = 1.0
    top_k: int = 0
    top_p: float = 1.0
    seed: int = 0
    repetition_penalty: float = 1.0

    def __post_init__(self) -> None:
        penalty = self.repetition_penalty
        limits: dict[str, tuple[Any, bool, str]] = {
            "temperature": (self.temperature, 0 <= self.temperature <= 100, "from 0 to 100"),
            "top_k": (self.top_k, 0 <= self.top_k < 1 << 31, "0 (any) or a number of tokens"),
            "top_p": (self.top_p, 0 < self.top_p <= 1, "above 0 and up to 1"),
            "seed": (self.seed, 0 <= self.seed < 1 << 64, "from 0 to 2^64 - 1"),
            "repetition_penalty": (penalty, 0.01 <= penalty <= 100, "from 0.01 to 100"),
        }
        for name, (value, fits, wanted) in limits.items():
            if not fits:
                raise ConfigError(
                    f"{name} is {value!r}, but must be {wanted}",
                    where=name,
                    remedy="correct that value",
                )

    def choose(self, logits: NDArray[Any], number: int, previous: Sequence[int] = ()) -> int:
        """Sample the next token.

        Args:
            logits: (vocabulary,) of the last token.
            number: Number of tokens already generated for this sequence.
            previous: The prompt and the tokens generated so far, for `repetition_penalty`.

        Raises:
            MpidlError: A logit is NaN or +infinity, or all logits are -infinity.
        """
        if not np.isfinite(logits.max()):
            raise non_finite_logits()
        if self.repetition_penalty != 1:
            logits = logits.astype(np.promote_types(logits.dtype, np.float32))
            seen = np.asarray(previous, np.int64)
            scores, penalty = logits[seen], self.repetition_penalty
            logits[seen] = np.where(scores < 0, scores * penalty, scores / penalty)
        if self.temperature == 0:
            return int(logits.argmax())
        if logits.dtype.itemsize < 4:
            logits = logits.astype(np.float32)
        # Only the values are sorted, which is many times faster than finding their order.
        candidates = logits
        if 0 < self.top_k < len(logits):
            candidates = np.partition(logits, -self.top_k)[-self.top_k :]
        descending = np.sort(candidates)[::-1]
        exact = descending.astype(np.float64) / self.temperature
        weights = np.exp(exact - exact[0])
        total = np.cumsum(weights / weights.sum())
        if self.top_p < 1:
            kept = int(np.searchsorted(total, self.top_p)) + 1
            total = total[:kept] / total[min(kept, len(total)) - 1]
        place = min(int(np.searchsorted(total, self.draw(number), side="right")), len(total) - 1)
        value = descending[place]
        ties_before = place - int(np.count_nonzero(descending[:place] > value))
        return int(np.flatnonzero(logits == value)[ties_before])  # equal logits are in token order

    def draw(self, number: int) -> float:
        """Return the random number in [0, 1) that selects token `number` of a completion."""
        key = np.array([self.seed, number], np.uint64)  # a list would pass through float64
        return float(np.random.Generator(np.random.Philox(key=key)).random())
