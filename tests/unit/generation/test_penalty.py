"""The repetition penalty, as Hugging Face transformers defines it."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from mpidl.generation import Request, Sampling
from mpidl.generation.engine import generate
from tests.support.generation.copies import copy_to
from tests.support.generation.tiny_gpt import GREEDY, LENGTH, MODEL, prompts


def reference(prompt: list[int], count: int, penalty: float) -> tuple[int, ...]:
    """Decode greedily with full forward passes and no cache."""
    tokens = list(prompt)
    for _ in range(count):
        padded = np.array([tokens + [0] * (LENGTH - len(tokens))])
        logits = np.array(MODEL.forward(padded)[0])[0, len(tokens) - 1]
        for token in set(tokens):
            logits[token] *= penalty if logits[token] < 0 else 1 / penalty
        tokens.append(int(logits.argmax()))
    return tuple(tokens[len(prompt) :])


@pytest.mark.ci
def test_penalized_and_plain_sequences_share_a_batch(ops: Any) -> None:
    cases = list(zip(prompts(3), (1.8, 1.0, 0.5), strict=True))
    requests = [Request(p, 12, Sampling(temperature=0, repetition_penalty=r)) for p, r in cases]
    results = [each.tokens for each in generate(copy_to(ops, MODEL), requests)]
    assert results == [reference(prompt, 12, penalty) for prompt, penalty in cases]
    assert results[0] != generate(MODEL, [Request(cases[0][0], 12, GREEDY)])[0].tokens


@pytest.mark.parametrize(("logits", "expected"), [([2, 1.5], 1), ([-1, -1.5], 1), ([2, 0.9], 0)])
def test_a_token_is_penalized_once_and_the_logits_are_kept(logits: Any, expected: int) -> None:
    array = np.array(logits, np.float32)
    assert Sampling(temperature=0, repetition_penalty=2).choose(array, 0, [0, 0, 0]) == expected
    assert array[0] == logits[0]
