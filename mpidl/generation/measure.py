"""Measures perplexity and generation throughput, to evaluate quantization."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from statistics import median
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.generation.decoder import ROWS, Cache, CacheKind, Decoder, empty_rows, rows_on
from mpidl.generation.engine import BLOCK, Request, generate
from mpidl.generation.sampling import Sampling
from mpidl.nn import Model

TEXTS, TOKENS, ROUNDS = 8, 64, 5  # of the measurement of speed
Contender = tuple[Model, CacheKind]


def perplexity(model: Model, windows: NDArray[Any], cache: CacheKind = "float") -> float:
    """Return the next-token perplexity, computed with the KV cache as in generation.

    Args:
        model: A causal language model.
        windows: Token sequences of shape (n, t + 1), where t is at most the model's context length.
        cache: The dtype of the KV cache, "float" or "int8".
    """
    length = windows.shape[1] - 1
    columns = -(-length // BLOCK)
    decoder = Decoder(model, Cache(model, columns, BLOCK, cache))
    total = 0.0
    for window in windows:
        for start in range(0, length, ROWS):
            at = np.arange(start, min(start + ROWS, length))
            host = empty_rows(columns, columns * BLOCK)
            host["table"][0] = np.arange(columns)
            host["tokens"][: len(at)] = window[at]
            host["positions"][: len(at)] = host["slots"][: len(at)] = at
            host["visible"][: len(at)] = at + 1
            logits = decoder.logits(rows_on(decoder.ops, host))[: len(at)].astype(np.float64)
            top = logits.max(axis=1, keepdims=True)
            norms = top[:, 0] + np.log(np.exp(logits - top).sum(axis=1))
            total += float((norms - logits[np.arange(len(at)), window[at + 1]]).sum())
    return math.exp(min(total / max(windows.shape[0] * length, 1), 700))


def tokens_per_second(contenders: Sequence[Contender], prompt: Sequence[int]) -> list[float]:
    """Return each model's median greedy decoding speed; the models are timed in turns.

    Args:
        contenders: Pairs of a model and a KV cache format.
        prompt: A short prompt, as token ids.
    """
    seconds: list[list[float]] = [[] for _ in contenders]
    greedy = Sampling(temperature=0)
    counts = [1] * len(contenders)
    for round_ in range(ROUNDS + 1):
        for index, (model, cache) in enumerate(contenders):
            requests = [Request(prompt, TOKENS, greedy)] * TEXTS
            start = time.perf_counter()
            done = generate(model, requests, cache=cache)
            if round_:  # the first one warms up
                seconds[index].append(time.perf_counter() - start)
            counts[index] = sum(len(each.tokens) for each in done)
    return [count / median(times) for count, times in zip(counts, seconds, strict=True)]
