"""A sequence that fails does not affect the other sequences of its batch, or later sequences."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from mpidl.errors import MpidlError
from mpidl.generation import Engine, Request, Sampling
from mpidl.generation.decoder import Cache, Decoder
from mpidl.generation.engine import generate
from tests.support.generation.copies import copy_to
from tests.support.generation.tiny_gpt import GREEDY, MODEL, model

BAD_TOKEN = 3


def healthy_requests() -> list[Request]:
    """Return requests in which BAD_TOKEN is neither in the prompt nor fed back."""
    stop = frozenset([BAD_TOKEN])
    return [Request([5 + n] * (n + 1), 3, Sampling(seed=n), stop) for n in range(4)]


@pytest.mark.ci("c-int8")
@pytest.mark.slow
@pytest.mark.parametrize("cache", ["float", "int8"])
def test_non_finite_logits_fail_only_their_sequence(ops: Any, cache: Any) -> None:
    source = model()
    source.parameters.value("embedding1.weight")[BAD_TOKEN] = np.nan
    broken, errors = copy_to(ops, source), {}
    expected = [each.tokens for each in generate(broken, healthy_requests(), cache=cache)]
    engine = Engine(broken, blocks=6, cache=cache, on_error=errors.__setitem__)
    bad = Request([BAD_TOKEN] * 20, 6, GREEDY)
    for _ in range(2):  # the second round reuses cache blocks that hold NaN
        errors.clear()
        numbers = [engine.submit(request) for request in (bad, *healthy_requests(), bad)]
        results = {each.number: each.tokens for each in engine.run()}
        assert results == dict(zip(numbers[1:-1], expected, strict=True))
        assert sorted(errors) == [numbers[0], numbers[-1]] and engine.pool.free == 6
    with pytest.raises(MpidlError, match="not finite"):
        generate(broken, [bad], cache=cache)


@pytest.mark.ci
def test_a_pass_that_raises_fails_only_the_sequence_at_fault() -> None:
    class Raising(Decoder):
        def logits(self, rows: Any) -> Any:
            if BAD_TOKEN in rows.tokens:
                raise IndexError
            return super().logits(rows)

    errors: dict[int, Exception] = {}
    engine = Engine(
        MODEL,
        make_decoder=lambda *sizes: Raising(MODEL, Cache(MODEL, *sizes)),
        on_error=errors.__setitem__,
    )
    for request in (*healthy_requests(), Request([BAD_TOKEN])):
        engine.submit(request)
    assert sorted(engine.run(), key=lambda each: each.number) == generate(MODEL, healthy_requests())
    assert {number: type(error) for number, error in errors.items()} == {4: IndexError}
