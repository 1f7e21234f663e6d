"""Texts through the server: real engines behind ranks without MPI."""

from __future__ import annotations

import asyncio
import json
import threading
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from mpidl.generation import Request, Sampling
from mpidl.generation.engine import generate
from mpidl.generation.text import Coder
from mpidl.serving.endpoints.generate import parse_text
from mpidl.serving.protocol.errors import InvalidRequest, ServingError
from mpidl.serving.server import InferRequest
from tests.support.serving.generation import (
    CONTEXT,
    _short_steps,  # noqa: F401
    body_of,
    expect,
    stream,
    with_writers,
    write,
)
from tests.unit.serving import helpers
from tests.unit.serving.helpers import Made, settle, until

pytestmark = pytest.mark.ci


def test_long_prompts_are_encoded_beside_the_event_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mpidl.serving.endpoints.generate.SHORT", 2)

    async def test(made: Made) -> None:
        version, threads = made.repository.find("m"), []

        def encode(text: str) -> list[int]:
            threads.append(threading.current_thread())
            return list(text.encode())

        coder = version.coder
        assert coder is not None
        coder.encode = encode  # type: ignore[method-assign]
        assert (await write(made, "abc", max_tokens=1))[0] == 200
        assert len(threads) == 1 and threads[0] is not threading.main_thread()
        status, found = await write(made, "a" * (CONTEXT + 1))
        assert status == 400 and "41 characters" in found["error"] and len(threads) == 1

    with_writers(tmp_path, test)


def test_whole_and_streamed_texts(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        wanted = expect("abc", 30, seed=5)
        status, found = await write(made, "abc", max_tokens=30, seed=5)
        assert status == 200 and found["text_output"] == wanted
        assert found["done"] and found["details"] == {
            "finish_reason": "length", "tokens": 30, "seed": 5,
        }  # fmt: skip
        status, events = await stream(made, "abc", max_tokens=30, seed=5)
        assert status == 200 and "".join(e["text_output"] for e in events) == wanted
        assert len(events) > 3 and [e["done"] for e in events] == [False] * (len(events) - 1) + [
            True
        ]
        assert found["details"] == events[-1]["details"]
        # without a seed one is drawn, and said
        _, drawn = await write(made, "abc", max_tokens=30)
        assert drawn["text_output"] == expect("abc", 30, seed=drawn["details"]["seed"])
        # the text ends where the context of the model does
        _, found = await write(made, "abc", max_tokens=10**6, temperature=0)
        assert found["details"]["tokens"] == CONTEXT - 3 + 1
        stats = made.server.statistics("m")[0]
        assert stats["inference_count"] == 4 and stats["inference_stats"]["success"]["count"] == 4
        _, metrics = await made.post("/metrics", method="GET")
        assert b'mpidl_tokens_generated{model="m",version="1"} 128' in metrics
        assert b'mpidl_first_token_seconds_count{model="m",version="1"} 4' in metrics
        _, config = await made.post("/v2/models/m/config", method="GET")
        assert json.loads(config)["parameters"]["generate"] == {"string_value": "true"}

    with_writers(tmp_path, test)


def test_texts_beside_each_other_and_beside_batches(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        asked = [write(made, "ab" * k, max_tokens=12, seed=k) for k in range(1, 9)]
        tokens = [np.array([[k, k]]) for k in range(9)]
        sums = [made.server.infer(InferRequest("m", "", "", [("x", x)])) for x in tokens]
        found = await asyncio.gather(*asked, *sums)
        for k in range(1, 9):
            assert found[k - 1][1]["text_output"] == expect("ab" * k, 12, seed=k)
        assert [one.outputs[0][1].tolist() for one in found[8:]] == [[2 * k] for k in range(9)]
        assert {rank for rank, _ in made.transport.steps} == {1, 2, 3}

    with_writers(tmp_path, test, ranks=3)


def test_stop_texts(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        whole = expect("abc", 30, seed=5)
        stop = whole[7:9]
        status, found = await write(made, "abc", max_tokens=30, seed=5, stop=["zzzzz", stop])
        assert status == 200 and found["text_output"] == whole[: whole.index(stop)]
        assert found["details"]["finish_reason"] == "stop"
        _, events = await stream(made, "abc", max_tokens=30, seed=5, stop=stop)
        assert "".join(e["text_output"] for e in events) == found["text_output"]

    with_writers(tmp_path, test)


def test_a_client_that_goes_away_ends_its_text(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        other = asyncio.create_task(write(made, "xyz", max_tokens=20, seed=1))
        _, events = await stream(made, "abc", leave_after=2, max_tokens=35, seed=5)
        assert 1 <= len(events) < 30 and not events[-1]["done"]
        assert (await other)[1]["text_output"] == expect("xyz", 20, seed=1)
        assert sum(len(step.cancel) for _, step in made.transport.steps) == 1
        assert made.server.statistics("m")[0]["inference_count"] == 1
        assert made.repository.find("m").stats.cancel == 1

    with_writers(tmp_path, test)


@pytest.mark.parametrize("steps", [0, 1, 4])
def test_the_texts_of_a_lost_rank_go_on_elsewhere(tmp_path: Path, steps: int) -> None:
    async def test(made: Made) -> None:
        made.transport.hold = True
        tasks = [asyncio.create_task(write(made, "ab" * k, max_tokens=15, seed=k)) for k in (1, 2)]
        await settle()
        for _ in range(steps):
            made.transport.release()
            await settle()
        assert len(made.transport.held) == 2
        lost = made.transport.held[0][0]
        made.transport.held = [
            (rank, message) for rank, message in made.transport.held if rank != lost
        ]
        made.transport.hold = False
        made.transport.lost(lost)
        made.transport.release()
        for k, (status, found) in zip((1, 2), await asyncio.gather(*tasks), strict=True):
            assert status == 200 and found["text_output"] == expect("ab" * k, 15, seed=k)

    with_writers(tmp_path, test, ranks=2)


def test_texts_that_ranks_die_of_are_not_tried_for_ever(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        made.transport.hold = True
        task = asyncio.create_task(write(made, "ab", max_tokens=15))
        for _ in range(2):
            await until(lambda: made.transport.held)
            made.transport.lost(made.transport.held.pop()[0])
        status, found = await task
        assert status == 503 and "lost" in found["error"]
        made.transport.hold = False
        assert (await write(made, "ab", max_tokens=5))[0] == 200
        made.transport.lost(next(w.rank for w in made.dispatcher.workers if w.alive))
        await settle()
        assert (await write(made, "ab", max_tokens=5))[0] == 503

    with_writers(tmp_path, test, ranks=3)


def test_a_step_that_fails_is_an_error_of_its_texts(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        made.transport.broken = True
        assert (await write(made, "ab", max_tokens=5))[0] == 500
        made.transport.broken = False
        made.transport.hold = True
        task = asyncio.create_task(stream(made, "abc", max_tokens=15, seed=5))
        for _ in range(12):
            await until(lambda: made.transport.held)
            made.transport.release()
        made.transport.broken, made.transport.hold = True, False
        made.transport.release()
        status, events = await task
        assert status == 200 and "step failed" in events[-1]["error"]
        made.transport.broken = False
        assert (await write(made, "ab", max_tokens=5))[0] == 200

    with_writers(tmp_path, test)


def test_parameters_may_stand_beside_the_text(tmp_path: Path) -> None:
    """As Triton's clients write them; those inside `parameters` count where both are there."""

    async def test(made: Made) -> None:
        trees = (
            {"text_input": "ab", "max_tokens": 3, "seed": 1},
            {"text_input": "ab", "max_tokens": 9, "parameters": {"max_tokens": 3, "seed": 1}},
        )
        for tree in trees:
            status, body = await made.post("/v2/models/m/generate", json.dumps(tree).encode())
            assert status == 200 and json.loads(body)["details"]["tokens"] == 3

    with_writers(tmp_path, test)


def test_parameter_names_of_transformers(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        model = made.transport.models[1]
        values = model.parameters.values
        values[...] = np.random.default_rng(0).normal(size=values.shape)
        requests = [Request(list(b"abc"), 9, Sampling(0, repetition_penalty=r)) for r in (1, 5)]
        plain, penalized = (Coder(256).decode(each.tokens) for each in generate(model, requests))
        parameters = {"temperature": 0, "repetition_penalty": 5, "stop": None, "top_k": None}
        _, response = await write(made, "abc", max_new_tokens=9, **parameters)
        assert response["text_output"] == penalized != plain

    with_writers(tmp_path, test)


def test_limits(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        made.transport.hold = True
        tasks = [asyncio.create_task(write(made, "a", max_tokens=3)) for _ in range(2)]
        await settle()
        status, found = await write(made, "a", max_tokens=3)
        assert status == 503 and "limit: 2" in found["error"]
        made.transport.hold = False
        made.transport.release()
        assert [status for status, _ in await asyncio.gather(*tasks)] == [200, 200]
        made.transport.hold = True
        status, found = await write(made, "a", max_tokens=3, timeout=2000)
        assert status == 503 and "timeout expired" in found["error"]
        made.transport.hold = False
        made.transport.release()

    with_writers(tmp_path, test, max_queue_size=2)


@pytest.mark.parametrize(
    "tree",
    [
        {}, [], "x", {"text_input": 1}, {"text_input": ""}, {"text_input": "x" * 41},
        {"text_input": "a", "parameters": {"max_tokens": 0}},
        {"text_input": "a", "parameters": {"max_tokens": 1.5}},
        {"text_input": "a", "parameters": {"max_new_tokens": 5, "max_tokens": 6}},
        {"text_input": "a", "parameters": {"repetition_penalty": 0}},
        {"text_input": "a", "parameters": {"temperature": -1}},
        {"text_input": "a", "parameters": {"top_p": 0}},
        {"text_input": "a", "parameters": {"seed": -1}},
        {"text_input": "a", "parameters": {"stop": [""]}},
        {"text_input": "a", "parameters": {"stop": ["a"] * 17}},
        {"text_input": "a", "images": []},
    ],
)  # fmt: skip
def test_bad_requests(tmp_path: Path, tree: object) -> None:
    async def test(made: Made) -> None:
        for what in ("generate", "generate_stream"):
            status, body = await made.post(f"/v2/models/m/{what}", json.dumps(tree).encode())
            assert status == 400 and json.loads(body)["error"], tree
        assert made.transport.steps == []
        assert (await made.post("/v2/models/n/generate", b"{}"))[0] == 404

    with_writers(tmp_path, test)


def test_a_model_that_writes_nothing(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        status, found = await write(made, "abc")
        assert status == 400 and "use infer" in found["error"]

    helpers.with_server(tmp_path, test)


@pytest.mark.parametrize("is_unloaded", [False, True])
def test_draining_waits_for_all_prompts_of_a_request(tmp_path: Path, is_unloaded: bool) -> None:
    async def test(made: Made) -> None:
        made.transport.hold = True
        body = b'{"model": "m", "prompt": ["ab", "cd"], "max_tokens": 5, "seed": 1, "top_k": -1}'
        task = asyncio.create_task(made.post("/v1/completions", body))
        await settle()
        if is_unloaded:
            await made.repository.unload("m")
        draining = asyncio.create_task(made.server.drain())
        await settle()
        assert not draining.done()
        made.transport.hold = False
        made.transport.release()
        texts = [choice["text"] for choice in json.loads((await task)[1])["choices"]]
        assert texts == [expect(prompt, 5, seed=1) for prompt in ("ab", "cd")]
        assert await draining
        await made.repository.load("m")  # which `with_writers` inspects

    with_writers(tmp_path, test)


def test_draining_waits_for_texts(tmp_path: Path) -> None:
    async def test(made: Made) -> None:
        made.transport.hold = True
        task = asyncio.create_task(write(made, "ab", max_tokens=15, seed=1))
        await settle()
        draining = asyncio.create_task(made.server.drain())
        await settle()
        assert (await write(made, "ab"))[0] == 503 and not draining.done()
        made.transport.hold = False
        made.transport.release()
        assert (await task)[1]["text_output"] == expect("ab", 15, seed=1)
        assert await draining

    with_writers(tmp_path, test)


@pytest.mark.core
@given(st.binary(max_size=200) | st.text().map(str.encode))
def test_any_body_is_parsed_or_refused(body: bytes) -> None:
    with suppress(InvalidRequest):
        assert parse_text(body, "m", "").model == "m"


NAMES = ["max_tokens", "temperature", "top_k", "top_p", "seed", "stop", "timeout", "stream"]
values = st.none() | st.booleans() | st.integers() | st.floats() | st.text() | st.lists(st.text())


@given(st.dictionaries(st.sampled_from(NAMES), values))
def test_any_parameters_are_parsed_or_refused(parameters: dict[str, Any]) -> None:
    try:
        found = parse_text(body_of("a", **parameters), "m", "")
    except ServingError:
        return
    assert 1 <= found.max_tokens <= 1 << 20 and all(found.stop)
