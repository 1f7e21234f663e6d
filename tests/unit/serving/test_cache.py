"""Texts of a rank whose keys and values are int8."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

from mpidl.generation import Engine, Request, Sampling
from mpidl.generation.decoder import CacheKind
from mpidl.generation.engine import generate
from mpidl.serving.protocol.messages import TextStart, TextStep
from mpidl.serving.workers.worker import TextWriter
from tests.support.serving.generation import tiny


@pytest.mark.ci
def test_texts_with_a_cache_of_int8() -> None:
    model, prompt = tiny(), tuple(b"abcdef")
    model.parameters.initialize(5)
    found: dict[str, list[int]] = {}
    kinds: tuple[CacheKind, ...] = ("float", "int8")
    for kind in kinds:
        writer = TextWriter(partial(Engine, model, blocks=4, cache=kind))
        step, found[kind] = TextStep((TextStart(1, prompt, (), 20, 0.9, 0, 1.0, 3),)), []
        ended: tuple[Any, ...] = ()
        while not ended:
            done = writer.step(step)
            found[kind] += [token for _, tokens in done.written for token in tokens]
            step, ended = TextStep(), done.ended
        (alone,) = generate(model, [Request(prompt, 20, Sampling(0.9, seed=3))], cache=kind)
        assert tuple(found[kind]) == alone.tokens and ended == ((1, "length"),)
