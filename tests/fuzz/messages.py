"""Parsers of what other ranks, clients and servers send, and of files that tell of them."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest

from tests.fuzz.target import Target, by_file, target

BODY = (
    b'{"id": "7", "parameters": {"priority": 1}, "inputs": [{"name": "x", "datatype": "FP32", '
    b'"shape": [1, 2], "data": [[1.5, -2]]}, {"name": "t", "datatype": "BYTES", "shape": [1], '
    b'"data": ["a"]}], "outputs": [{"name": "y", "parameters": {"binary_data": true}}]}'
)


class Everything(msgspec.Struct):
    """Of all types that travel between ranks."""

    number: int
    text: str
    share: float | None
    names: dict[str, tuple[int, ...]]
    array: np.ndarray
    folder: Path


@target("value of another rank", "mpidl.comm.objects", "mpidl.comm.codec")
def _value(folder: Path) -> Target:
    from mpidl.comm import objects
    from mpidl.comm.codec import decode, encode

    held = Everything(1, "a", 0.5, {"a": (1, 2)}, np.arange(6.0).reshape(2, 3), Path("/a"))
    free = encode({"a": [1, (2.5, None)], "b": np.arange(3), 3: {b"c", True}})

    def parse(content: bytes) -> None:
        if content[:1] == b"F":
            decode(content[1:])
        else:
            objects.unpack(content[1:], Everything)

    return Target([b"T" + objects.pack(held), b"F" + free], parse)


@target("state of a PyTorch program", "mpidl.adapter.snapshot.codec", "mpidl.torch.resume.files")
def _snapshot(folder: Path) -> Target:
    torch = pytest.importorskip("torch")
    from mpidl.adapter.snapshot import codec
    from mpidl.torch.resume import files

    value = {1: (np.ones(2), {b"a"}), "b": [torch.eye(2).to_sparse(), np.random.default_rng(0)]}
    index = msgspec.msgpack.encode(files.Index(files.VERSION, {"a": [(True, 0)]}, ["a"]))

    def parse(content: bytes) -> None:
        raw = np.frombuffer(content[1:], np.uint8)
        if content[:1] == b"I":
            files.read({"torch": raw, "torch.0": raw}, {}, folder)
        else:
            codec.decode(raw, "value")

    return Target([b"V" + codec.encode(value, "value").tobytes(), b"I" + index], parse)


@target("attributes of a module", "mpidl.adapter.tracking.attributes")
def _attributes(folder: Path) -> Target:
    pytest.importorskip("torch")
    from mpidl.adapter.tracking.attributes import SavedState, decode_state

    return Target([msgspec.msgpack.encode(SavedState(7))], lambda data: decode_state(data, "net"))


@target("request over REST", "mpidl.serving.endpoints.json_body", "mpidl.serving.protocol.tensors")
def _json(folder: Path) -> Target:
    from mpidl.serving.endpoints.json_body import parse_infer

    raw = (
        b'{"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 2], "parameters": '
        b'{"binary_data_size": 8}}]}'
    )

    def split(content: bytes) -> None:
        """The first two bytes: how many are JSON; 0: all."""
        size = int.from_bytes(content[:2], "little")
        parse_infer(content[2:], size or None, "m", "")

    seeds = [b"\0\0" + BODY, len(raw).to_bytes(2, "little") + raw + bytes(8)]
    return Target(seeds, split)


@target("request for a text", "mpidl.serving.endpoints.generate", "mpidl.serving.endpoints.http")
def _text(folder: Path) -> Target:
    from mpidl.serving.endpoints.generate import parse_text

    body = b'{"text_input": "a", "parameters": {"max_tokens": 3, "stop": ["b"], "top_p": 0.5}}'
    return Target([body], lambda content: parse_text(content, "m", ""))


@target("request in OpenAI's format", "mpidl.serving.endpoints.openai_requests")
def _openai(folder: Path) -> Target:
    from mpidl.serving.endpoints.openai_requests import ChatBody, parse_openai

    body = (
        b'{"model": "m", "n": 1, "stop": ["b"], "stream_options": {"include_usage": true}, '
        b'"messages": [{"role": "user", "content": [{"type": "text", "text": "a"}]}]}'
    )
    return Target([body], lambda content: parse_openai(content, ChatBody).to_requests("m", ""))


@target("request over gRPC", "mpidl.serving.endpoints.grpc")
def _grpc(folder: Path) -> Target:
    from mpidl.serving.endpoints.grpc import read_message, read_request
    from mpidl.serving.wire import load_messages

    kind: Any = load_messages().ModelInferRequest
    raw, typed = kind(model_name="m", id="7"), kind(model_name="m")
    raw.inputs.add(name="x", datatype="FP32", shape=[1, 2])
    raw.raw_input_contents.append(bytes(8))
    typed.inputs.add(name="x", datatype="INT32", shape=[2]).contents.int_contents.extend([1, 2])
    typed.outputs.add(name="y")
    seeds = [raw.SerializeToString(), typed.SerializeToString()]
    return Target(seeds, lambda content: read_request(read_message(kind, content)))


@target("message to a serving rank", "mpidl.serving.protocol.messages")
def _message(folder: Path) -> Target:
    from mpidl.serving.protocol import messages as m

    load = m.pack_object(m.Head(m.Kind.LOAD, 1, 2), m.Load("a.h5", (), 8, "numpy", 0, "float"))

    def parse(content: bytes) -> None:
        _, body = m.unpack_message(np.frombuffer(content, np.uint8).copy())
        m.unpack_object(body, m.Load)

    return Target([load.tobytes()], parse)


@target("answer of a server", "mpidl.serving.client.rest", "mpidl.serving.client.folder")
def _answer(folder: Path) -> Target:
    from mpidl.serving.client.rest import Client

    client = object.__new__(Client)  # without a connection
    client.where = "server"
    body = b'{"error": "a", "models": [{"name": "a"}]}'
    return Target([body], lambda content: client._decode(content, dict[str, Any]))


@target("endpoint.json", "mpidl.serving.protocol.endpoint")
def _endpoint(folder: Path) -> Target:
    from mpidl.serving.protocol import endpoint as e

    made = e.Endpoint("node1", "0.0.0.0", 8000, 8001, "17", 99, ["cnn"], "2026-01-01T00:00:00Z")
    return Target([msgspec.json.encode(made)], by_file(folder / "endpoint.json", e.read_endpoint))


@target(
    "arrays of a folder of requests",
    "mpidl.serving.endpoints.channel",
    "mpidl.serving.client.query",
)
def _arrays(folder: Path) -> Target:
    from mpidl.serving.endpoints import channel

    packed = io.BytesIO()
    np.savez(packed, x=np.arange(6.0).reshape(2, 3))

    def read(path: Path) -> None:
        channel.check_archive(path, 1 << 20)
        channel._read(path)

    return Target([packed.getvalue()], by_file(folder / "a.npz", read))


@target("models.toml", "mpidl.serving.settings")
def _models(folder: Path) -> Target:
    from mpidl.serving.settings import load_settings

    seed = b'[server]\nin_flight = 2\n[security]\nburst = 3\n[models.a]\npath = "a"\nweight = 2.0\n'
    return Target([seed], by_file(folder / "models.toml", load_settings))


@target("description of layers", "mpidl.assembly.handbuilt.values")
def _layers(folder: Path) -> Target:
    from mpidl import Predictor, create_ops, nn, save_model
    from mpidl.assembly.handbuilt.rebuild import rebuild_network
    from mpidl.checkpoint.file.reader import decode_meta

    layers = [nn.Residual([nn.Conv1D(1, pad_mode="circular")]), nn.AlongAxis(0, np.eye(2))]
    model = nn.Model(layers, (2, 1), create_ops("numpy"))
    saved = Predictor(save_model(folder / "layers.h5", model), backend="numpy")

    def parse(content: bytes) -> None:
        edited = msgspec.structs.replace(saved.meta, network=msgspec.Raw(content))
        meta = decode_meta(msgspec.json.encode(edited), saved.path)
        if meta.network is not None:
            rebuild_network(meta, saved.task, model.ops)

    return Target([msgspec.json.encode(saved.meta.network)], parse)
