"""Serving workers that generate text with a tiny model."""

from __future__ import annotations

import asyncio
import json
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest

from mpidl.backend import create_ops
from mpidl.generation import Engine, Request, Sampling
from mpidl.generation.engine import generate
from mpidl.generation.text import Coder
from mpidl.models import build_layers
from mpidl.nn import Model
from mpidl.serving.protocol.messages import (
    Buffer,
    Head,
    Kind,
    TextStep,
    pack_object,
    unpack_message,
    unpack_object,
)
from mpidl.serving.workers import worker as texts
from mpidl.serving.workers.worker import TextWriter
from tests.unit.serving import helpers
from tests.unit.serving.helpers import FakeTransport, Made

CONTEXT = 40


def tiny() -> Model:
    layers = build_layers("gpt", (CONTEXT,), 256, {"width": 16, "depth": 1, "heads": 2})
    return Model(layers, (CONTEXT,), create_ops("numpy"))


class Writers(FakeTransport):
    """Ranks that write texts; a step is one pass."""

    def __init__(self, ranks: int = 1) -> None:
        super().__init__(ranks)
        self.models = {rank: tiny() for rank in self.ranks}
        self.writers = {rank: TextWriter(partial(Engine, self.models[rank])) for rank in self.ranks}
        self.steps: list[tuple[int, TextStep]] = []
        self.broken = False

    def send(self, rank: int, message: Buffer) -> None:
        if unpack_message(message)[0].kind == Kind.STEP and self.hold:
            self.held.append((rank, message))
            return
        super().send(rank, message)

    def answer(self, rank: int, message: Buffer) -> None:
        head, body = unpack_message(message)
        done = Head(Kind.DONE, head.handle, head.number, head.rows, input=1, infer=10, output=1)
        if head.kind == Kind.LOAD:
            about = msgspec.structs.replace(helpers.ABOUT, vocabulary=256, context=CONTEXT)
            self.received(rank, pack_object(done, about))
        elif head.kind == Kind.STEP:
            step = unpack_object(body, TextStep)
            self.steps.append((rank, step))
            if self.broken:
                self.writers[rank].reset()
                self.received(rank, pack_object(done._replace(kind=Kind.FAILED), "step failed"))
            else:
                self.received(rank, pack_object(done, self.writers[rank].step(step)))
        else:
            super().answer(rank, message)


@pytest.fixture(autouse=True)
def _short_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(texts, "SECONDS", 0.0)


def with_writers(folder: Path, test: Any, *, ranks: int = 1, **options: Any) -> None:
    async def run() -> None:
        made = Made(folder, Writers(ranks), **options)
        try:
            await made.repository.load("m")
            async with asyncio.timeout(30):
                await test(made)
                await asyncio.sleep(0.01)
            version = made.repository.find("m")
            assert version.users == 0 and version.generation is not None
            assert version.generation.count == 0 and made.server.pending_bytes == 0
        finally:
            made.dispatcher.close()

    asyncio.run(run())


def expect(prompt: str, tokens: int, **sampling: Any) -> str:
    request = Request(list(prompt.encode()), tokens, Sampling(**sampling))
    return Coder(256).decode(generate(tiny(), [request])[0].tokens)


def body_of(prompt: str, **parameters: Any) -> bytes:
    return json.dumps({"text_input": prompt, "parameters": parameters}).encode()


async def write(made: Made, prompt: str, **parameters: Any) -> tuple[int, dict[str, Any]]:
    status, found = await made.post("/v2/models/m/generate", body_of(prompt, **parameters))
    return status, json.loads(found)


async def stream(
    made: Made, prompt: str, leave_after: int | None = None, **parameters: Any
) -> tuple[int, list[dict[str, Any]]]:
    """Status and events; the client leaves after some of them."""
    gone, sent = asyncio.Event(), []
    content = [{"type": "http.request", "body": body_of(prompt, **parameters)}]

    async def receive() -> dict[str, Any]:
        if content:
            return content.pop()
        await gone.wait()
        return {"type": "http.disconnect"}

    async def send(message: dict[str, Any]) -> None:
        sent.append(message)
        if leave_after is not None and len(sent) > leave_after:
            gone.set()
            await asyncio.sleep(0)

    path = "/v2/models/m/versions/1/generate_stream"
    await made.application(
        {"type": "http", "method": "POST", "path": path, "headers": []}, receive, send
    )
    body = b"".join(message.get("body", b"") for message in sent)
    if dict(sent[0]["headers"])[b"content-type"].startswith(b"application/json"):
        return sent[0]["status"], [json.loads(body)]
    assert dict(sent[0]["headers"])[b"content-type"] == b"text/event-stream; charset=utf-8"
    *events, rest = body.split(b"\n\n")
    assert rest == b"" and all(event.startswith(b"data: ") for event in events)
    return sent[0]["status"], [json.loads(event[6:]) for event in events]
