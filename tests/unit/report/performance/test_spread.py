"""The slowest of many ranks."""

from __future__ import annotations

import math
import random
from typing import Any

import numpy as np
import pytest

from mpidl.errors import ConfigError
from mpidl.report.performance.step import expected_slowest, measured_spread

pytestmark = pytest.mark.ci


def test_known_values() -> None:
    """Of two, exactly 1 / sqrt(pi); of three 1.5 times that."""
    assert expected_slowest(1) == 0
    assert expected_slowest(2) == pytest.approx(1 / math.sqrt(math.pi), abs=1e-6)
    assert expected_slowest(3) == pytest.approx(1.5 / math.sqrt(math.pi), abs=1e-6)


@pytest.mark.parametrize("ranks", [10, 300])
def test_it_is_the_mean_of_the_largest(ranks: int) -> None:
    drawn = np.random.default_rng(0).normal(size=(20_000, ranks)).max(axis=1)
    assert expected_slowest(ranks) == pytest.approx(float(drawn.mean()), abs=0.02)


def _records(steps_between: int, spread: float, count: int = 400) -> list[dict[str, Any]]:
    draw = random.Random(1)
    records, seconds = [], 0.0
    for index in range(count):
        records.append({"kind": "step", "step": index * steps_between, "seconds": seconds})
        seconds += sum(draw.gauss(0.1, 0.1 * spread) for _ in range(steps_between))
    return records


@pytest.mark.parametrize("steps_between", [1, 20])
def test_the_spread_of_a_run_is_found(steps_between: int) -> None:
    records = _records(steps_between, 0.04)
    assert measured_spread(records) == pytest.approx(0.04, rel=0.2)
    pause = {"kind": "evaluation", "step": records[200]["step"], "seconds": 0}
    later = [{**one, "seconds": one["seconds"] + 50} for one in records[200:]]
    paused = [*records[:200], pause, *later]
    assert measured_spread(paused) == pytest.approx(0.04, rel=0.2)


def test_too_few_records_are_refused() -> None:
    with pytest.raises(ConfigError, match="at least 8"):
        measured_spread(_records(1, 0.04, count=5))
