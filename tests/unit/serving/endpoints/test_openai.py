"""OpenAI's API with a built-in language model, without sockets and without the client."""

from __future__ import annotations

import asyncio
import json

import pytest

from tests.support.serving.generation import (  # noqa: F401
    CONTEXT,
    _short_steps,
    expect,
    with_writers,
)

pytestmark = pytest.mark.ci

CHAT = {"messages": [{"role": "user", "content": "a"}]}


async def post(made, route, leave_after=None, **body):
    """Return the status and the body. The client disconnects after `leave_after` messages."""
    gone, sent = asyncio.Event(), []
    content = [{"type": "http.request", "body": json.dumps({"model": "m"} | body).encode()}]

    async def receive():
        if content:
            return content.pop()
        await gone.wait()
        return {"type": "http.disconnect"}

    async def send(message):
        sent.append(message)
        if len(sent) == leave_after:
            gone.set()

    scope = {"type": "http", "method": "POST", "path": f"/v1/{route}", "headers": []}
    await made.application(scope, receive, send)
    return sent[0]["status"], b"".join(message["body"] for message in sent[1:]).decode()


@pytest.mark.core
def test_completions_whole_and_streamed(tmp_path):
    async def test(made):
        neutral = {"n": 1, "echo": False, "logprobs": None, "presence_penalty": 0.0, "user": "x"}
        request = {"prompt": ["abc", "de"], "seed": 3} | neutral
        expected = [expect(prompt, 16, seed=3) for prompt in request["prompt"]]
        usage = {"prompt_tokens": 5, "completion_tokens": 32, "total_tokens": 37}
        whole = json.loads((await post(made, "completions", **request))[1])
        assert [choice["text"] for choice in whole["choices"]] == expected
        assert whole["usage"] == usage and whole["choices"][1]["finish_reason"] == "length"

        options = {"stream": True, "stream_options": {"include_usage": True}}
        _, text = await post(made, "completions", **request, **options)
        *events, last, end = text.removeprefix("data: ").split("\n\ndata: ")
        choices = [json.loads(event)["choices"][0] for event in events]
        for index, text in enumerate(expected):
            own = [choice for choice in choices if choice["index"] == index]
            assert "".join(choice["text"] for choice in own) == text
            assert [c["finish_reason"] for c in own] == [None] * (len(own) - 1) + ["length"]
        assert (json.loads(last)["usage"], json.loads(last)["choices"]) == (usage, [])
        assert end == "[DONE]\n\n"
        _, text = await post(made, "completions", prompt="abc", seed=-1, top_p=0)
        assert json.loads(text)["choices"][0]["text"] == expect("abc", 16, temperature=0)

    with_writers(tmp_path, test)


def test_a_disconnected_client_stops_its_generation(tmp_path):
    async def test(made):
        await post(made, "completions", 3, prompt="abc", max_tokens=35, stream=True, seed=5)
        await asyncio.sleep(0.01)
        assert made.repository.find("m").stats.cancel == 1 and len(made.transport.steps) < 30

    with_writers(tmp_path, test)


UNSUPPORTED = "unsupported_parameter"
PICTURE = [{"role": "user", "content": [{"type": "image_url", "image_url": {"url": "x"}}]}]
ERRORS = [
    ("completions", {"prompt": "a", "n": 2}, "n", UNSUPPORTED),
    ("completions", {"prompt": "a", "logprobs": 0}, "logprobs", UNSUPPORTED),
    ("completions", {"prompt": "a", "novel": 1}, "novel", UNSUPPORTED),
    ("completions", {"prompt": "a", "stream_options": {"x": 1}}, "stream_options.x", UNSUPPORTED),
    ("completions", {"prompt": "a", "model": "other"}, "model", "model_not_found"),
    ("completions", {"prompt": "a" * (CONTEXT + 1)}, "prompt", "context_length_exceeded"),
    ("completions", {"prompt": "é" * CONTEXT, "stream": True}, "prompt", "context_length_exceeded"),
    ("completions", {"prompt": [1, 2]}, "prompt[0]", None),
    ("completions", {"prompt": ""}, "prompt", None),
    ("completions", {}, "prompt", None),
    ("completions", {"prompt": "a", "top_p": 2}, "top_p", None),
    ("chat/completions", CHAT, "messages", None),  # no chat template
    ("chat/completions", CHAT | {"tools": [{"type": "function"}]}, "tools", UNSUPPORTED),
    ("chat/completions", {"messages": PICTURE}, "messages[0].content[0].type", None),
    ("chat/completions", {"messages": [{"role": "tool", "content": ""}]}, "messages[0].role", None),
    ("embeddings", {"input": "a"}, "model", None),
]


def test_errors_name_their_parameter(tmp_path):
    async def test(made):
        for route, body, parameter, code in ERRORS:
            status, text = await post(made, route, **body)
            error = json.loads(text)["error"]
            assert (error["param"], error["code"]) == (parameter, code), error
            assert status == (404 if code == "model_not_found" else 400)
            assert error["type"] == "invalid_request_error" and error["message"]
        for path, body in ("/v1/completions", b"{"), ("/v1/responses", b"{}"):
            assert json.loads((await made.post(path, body))[1])["error"]["message"]

    with_writers(tmp_path, test)


@pytest.mark.parametrize("path", ["/v1/models", "/v1/models/m"])
def test_models(tmp_path, path):
    async def test(made):
        answer = json.loads((await made.post(path, method="GET"))[1])
        (model,) = answer.get("data", [answer])
        assert (model["id"], model["object"]) == ("m", "model")

    with_writers(tmp_path, test)
