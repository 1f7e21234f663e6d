"""Texts from a GPU: tokens are drawn there, prompts have long passes."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from mpidl.generation import Engine, Request, Sampling
from mpidl.generation.decoder import ROWS, Cache, Decoder
from mpidl.generation.engine import BLOCK
from mpidl.models.architectures import gpt
from mpidl.nn import Model, SelfAttention
from tests.gpu.mock_cupy.counters import counted
from tests.support.generation.tiny_gpt import LENGTH, VOCABULARY, prompts
from tests.support.generation.tiny_gpt import model as host_model

pytestmark = pytest.mark.slow

WAYS = (
    Sampling(temperature=0),
    Sampling(seed=3, top_p=0.9),
    Sampling(seed=(1 << 64) - 1, top_k=4),
    Sampling(seed=7, temperature=1.7),
)


HOST = {heads: host_model(heads=heads) for heads in (2, 4)}


@pytest.fixture(params=[4, 2], ids=["plain", "tensor cores"])
def model(gpu_ops: Any, request: pytest.FixtureRequest) -> Model:
    """One of `HOST` on the GPU; heads of 16 elements fit the tensor cores."""
    heads = request.param
    gpu_ops.tf32 = heads == 2  # of attention alone: products were chosen when it was made
    layers = gpt((LENGTH,), VOCABULARY, width=32, depth=2, heads=heads)
    made = Model(layers, (LENGTH,), gpu_ops)
    made.parameters.values[...] = gpu_ops.to_device(np.array(HOST[heads].parameters.values))
    return made


def texts(engine: Engine, count: int = 5, tokens: int = 8) -> list[tuple[int, ...]]:
    for number, prompt in enumerate(prompts(count)):
        engine.submit(Request(prompt, tokens, WAYS[number % len(WAYS)]))
    return [each.tokens for each in sorted(engine.run(), key=lambda each: each.number)]


@pytest.mark.parametrize("cache", ["float", "int8"])
def test_texts_are_those_of_the_cpu(model: Model, cache: Any) -> None:
    heads = next(layer.heads for layer in model.walk() if isinstance(layer, SelfAttention))
    assert texts(Engine(model, cache=cache)) == texts(Engine(HOST[heads], cache=cache))


def test_a_text_does_not_depend_on_what_is_written_beside_it(model: Model) -> None:
    together = texts(Engine(model))
    for number in (1, 3):
        engine = Engine(model)
        engine.submit(Request(prompts(5)[number], 8, WAYS[number % len(WAYS)]))
        assert [each.tokens for each in engine.run()] == [together[number]]


def test_a_full_cache_makes_sequences_wait_but_changes_nothing(model: Model) -> None:
    roomy, narrow = Engine(model), Engine(model, blocks=5)
    assert texts(narrow) == texts(roomy)
    assert narrow.preempted > 0 and narrow.pool.free == 5


def test_known_beginnings_and_texts_that_another_engine_began(model: Model) -> None:
    start = prompts(1, 41)[0] * 40
    engine, sampling = Engine(model), Sampling(seed=4)
    asked = Request(start[: 3 * BLOCK + 2], 16, sampling)
    results = []
    for request in (asked, asked):
        passes = engine.passes
        engine.submit(request)
        results.append((*(each.tokens for each in engine.run()), engine.passes - passes))
    assert results[0] == results[1] and results[0][1] == 16
    engine.submit(Request(asked.prompt, 16, sampling, written=results[0][0][:7]))
    assert [each.tokens for each in engine.run()] == [results[0][0]]


@pytest.mark.ci("plain")
def test_a_token_takes_one_graph_and_one_answer(model: Model) -> None:
    engine = Engine(model)
    texts(engine, tokens=3)
    engine.submit(Request(prompts(1)[0], 12, WAYS[1]))
    engine.step()
    with counted() as found:
        engine.step()
    assert found.graphs == 1 and found.products == found.launches == 0
    assert found.to_host == 1 and sum(found.waits.values()) == 1, found


@pytest.mark.ci("plain")
def test_prompts_have_long_passes_where_logits_come_to_the_host(model: Model) -> None:
    """As of a model that several ranks have."""
    heads = next(layer.heads for layer in model.walk() if isinstance(layer, SelfAttention))
    shapes = []

    class Noted(Decoder):
        def logits(self, rows: Any) -> Any:
            found = super().logits(rows)
            shapes.append((len(rows.tokens), len(found)))
            return found

    engine = Engine(model, make_decoder=lambda *how: Noted(model, Cache(model, *how)))
    assert texts(engine) == texts(Engine(HOST[heads]))
    assert set(shapes) == {(engine._passes.prompt_rows, ROWS), (ROWS, ROWS)}
