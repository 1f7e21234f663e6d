"""Which token is chosen."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from mpidl.errors import ConfigError
from mpidl.generation import Sampling

pytestmark = pytest.mark.ci

LOGITS = np.log(np.array([0.05, 0.4, 0.15, 0.3, 0.1], np.float32))


def counts(draws: int = 1500, **options: Any) -> np.ndarray:
    found = [Sampling(seed=seed, **options).choose(LOGITS, 3) for seed in range(draws)]
    return np.bincount(found, minlength=5) / draws


@pytest.mark.core("options6-wanted6")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "wanted"),
    [
        ({}, [0.05, 0.4, 0.15, 0.3, 0.1]),
        ({"top_k": 2}, [0, 4 / 7, 0, 3 / 7, 0]),
        ({"top_k": 99}, [0.05, 0.4, 0.15, 0.3, 0.1]),
        ({"top_p": 0.71}, [0, 8 / 17, 3 / 17, 6 / 17, 0]),
        ({"top_p": 0.01}, [0, 1, 0, 0, 0]),
        ({"temperature": 0.5}, np.square([0.05, 0.4, 0.15, 0.3, 0.1]) / 0.285),
        ({"temperature": 0.0}, [0, 1, 0, 0, 0]),
        ({"top_k": 3, "top_p": 0.5}, [0, 8 / 14, 0, 6 / 14, 0]),
    ],
)
def test_tokens_have_their_probabilities(options: dict[str, Any], wanted: list[float]) -> None:
    frequencies = counts(100, **options) if 1 in wanted else counts(**options)
    np.testing.assert_allclose(frequencies, wanted, atol=0.035)
    np.testing.assert_array_equal(frequencies == 0, np.equal(wanted, 0))


@pytest.mark.parametrize("seed", [1, (1 << 64) - 2])
def test_a_seed_and_a_place_decide(seed: int) -> None:
    seeds = (seed, seed, seed + 1)
    many = [[Sampling(seed=s).choose(LOGITS, n) for n in range(40)] for s in seeds]
    assert many[0] == many[1] != many[2] and len(set(many[0])) > 2


@pytest.mark.core
@pytest.mark.parametrize(
    "options",
    [{"temperature": -1.0}, {"temperature": float("nan")}, {"top_k": -1}, {"top_p": 0.0},
     {"top_p": 1.5}, {"seed": -1}, {"seed": 1 << 64}],
)  # fmt: skip
def test_what_cannot_be_is_refused(options: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=next(iter(options))):
        Sampling(**options)


def test_large_logits() -> None:
    logits = np.array([1e4, -1e4, 1e4 - 1], np.float32)
    assert {Sampling(seed=s).choose(logits, 0) for s in range(60)} == {0, 2}


def choose_by_sorting(sampling: Sampling, logits: np.ndarray, number: int) -> int:
    """Return the token as mpidl 0.6.0 did, from a stable sort of all tokens."""
    exact = logits.astype(np.float64) / sampling.temperature
    order = np.argsort(-exact, kind="stable")[: sampling.top_k or None]
    weights = np.exp(exact[order] - exact[order[0]])
    total = np.cumsum(weights / weights.sum())
    if sampling.top_p < 1:
        total = total[: np.searchsorted(total, sampling.top_p) + 1]
        total = total / total[-1]
    key = np.array([sampling.seed, number], np.uint64)
    drawn = np.random.Generator(np.random.Philox(key=key)).random()
    return int(order[min(np.searchsorted(total, drawn, side="right"), len(total) - 1)])


@pytest.mark.parametrize("dtype", ["float16", "float32", "float64"])
def test_a_seed_keeps_the_token_of_a_stable_sort(rng: np.random.Generator, dtype: str) -> None:
    choices = [0.2, 1, 5], [0, 1, 5, 40, 999], [0.1, 0.8, 1], range(99)
    for number in range(200):
        logits = rng.normal(0, 2, 60).round(number % 3).astype(dtype)  # with ties, also of 0 and -0
        logits[rng.integers(60, size=5)] = -np.inf
        sampling = Sampling(*(rng.choice(values).item() for values in choices))
        assert sampling.choose(logits, number) == choose_by_sorting(sampling, logits, number)
