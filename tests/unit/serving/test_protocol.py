"""Every parser of bytes from outside: what is right is read, anything else is refused in order."""

from __future__ import annotations

import contextlib
import re
import struct
import tomllib
from typing import Any

import ml_dtypes
import msgspec
import numpy as np
import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from hypothesis.extra import numpy as arrays

from mpidl.comm import codec
from mpidl.errors import ConfigError, MpidlError
from mpidl.serving.endpoints.grpc import CONTENTS, read_message, read_request
from mpidl.serving.endpoints.json_body import AnswerForm, format_response, parse_infer
from mpidl.serving.protocol.errors import InvalidRequest, ServingError, Unsupported
from mpidl.serving.protocol.messages import (
    HEAD,
    Head,
    Kind,
    Load,
    TensorBatch,
    pack_message,
    pack_values,
    unpack_message,
    unpack_object,
)
from mpidl.serving.protocol.tensors import (
    DTYPES,
    TensorSpec,
    convert_numbers,
    decode_raw,
    encode_raw,
)
from mpidl.serving.server import InferRequest, InferResponse
from mpidl.serving.settings import read_settings
from mpidl.serving.wire import DESCRIPTORS, load_messages
from mpidl.serving.wire.raw_contents import SMALL, append_raw_outputs, cut_raw_inputs, embed_message
from tests.paths import ROOT

MESSAGES = load_messages()
NUMBERS = [name for name in DTYPES if name != "BYTES"]


def tensors() -> Any:
    """(datatype, array)."""
    shapes = arrays.array_shapes(min_dims=1, max_dims=3, min_side=0, max_side=4)
    plain = [name for name in NUMBERS if name != "BF16"]
    return st.sampled_from(plain).flatmap(
        lambda name: st.tuples(
            st.just(name),
            arrays.arrays(
                DTYPES[name],
                shapes,
                elements={"allow_nan": False, "allow_infinity": False}
                if DTYPES[name].kind == "f"
                else None,
            ),
        )
    )


@pytest.mark.slow
@given(tensors())
def test_raw_tensors_go_and_come_back(given_: tuple[str, np.ndarray]) -> None:
    name, array = given_
    found = decode_raw("x", name, array.shape, encode_raw(array))
    assert found.dtype == array.dtype
    np.testing.assert_array_equal(found, array)
    with pytest.raises(InvalidRequest):
        decode_raw("x", name, array.shape, encode_raw(array) + b"1")


@pytest.mark.ci
def test_bfloat16_and_bytes() -> None:
    array = np.array([1.5, -2], ml_dtypes.bfloat16)
    np.testing.assert_array_equal(decode_raw("x", "BF16", (2,), array.tobytes()), array)
    data = struct.pack("<I3sI", 3, b"abc", 0)
    assert list(decode_raw("x", "BYTES", (2,), data)) == [b"abc", b""]


@pytest.mark.ci
@given(st.sampled_from([*DTYPES, "FP8"]), st.lists(st.integers(-1, 1 << 50), max_size=20),
       st.binary(max_size=64))  # fmt: skip
@example("UINT8", [0, 1956, 1956, 2_410_749_170_100], b"")
def test_sizes_that_lie_are_refused(datatype: str, shape: list[int], data: bytes) -> None:
    try:
        found = decode_raw("x", datatype, shape, data)
    except InvalidRequest:
        return
    assert found.shape == tuple(shape)
    assert datatype == "BYTES" or found.nbytes == len(data)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("datatype", "numbers"),
    [("UINT8", [256]), ("INT8", [-129]), ("INT64", [1 << 63]), ("UINT64", [-1]), ("UINT8", [1, 2])],
)
def test_numbers_out_of_range_are_refused(datatype: str, numbers: list[int]) -> None:
    with pytest.raises(InvalidRequest):
        convert_numbers("x", datatype, (1,), numbers)


# --- REST ---
@pytest.mark.ci
@given(tensors(), st.booleans(), st.booleans())
def test_json_requests(given_: tuple[str, np.ndarray], nested: bool, binary: bool) -> None:
    datatype, array = given_
    one: dict[str, Any] = {"name": "x", "datatype": datatype, "shape": array.shape}
    tail = b""
    if binary:
        tail = encode_raw(array)
        one["parameters"] = {"binary_data_size": len(tail)}
    else:
        one["data"] = array.tolist() if nested else array.ravel().tolist()
    parameters = {"priority": 2, "timeout": 70}
    head = msgspec.json.encode({"id": "a", "inputs": [one], "parameters": parameters})
    request, form = parse_infer(head + tail, len(head) if binary else None, "m", "3")
    assert (request.model, request.version, request.id) == ("m", "3", "a")
    assert (request.priority, request.timeout, request.outputs) == (2, 70, None)
    assert not form.wants_bytes("y")
    name, found = request.inputs[0]
    assert name == "x" and found.dtype == array.dtype
    np.testing.assert_array_equal(found, array)


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=5), inner),
    max_leaves=10,
)
KEYS = st.sampled_from(
    ["inputs", "outputs", "name", "shape", "datatype", "data", "parameters", "id",
     "binary_data_size", "binary_data", "priority", "x", "FP32"]
)  # fmt: skip
LIKE = st.recursive(
    st.sampled_from(["x", "FP32", "BYTES", 1, 2, -1, 1.5, True, None, 1 << 70, [1, 2], []]),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(KEYS, inner, max_size=5),
    max_leaves=15,
)


@pytest.mark.ci
@given(st.binary(max_size=200) | (JSON | LIKE).map(msgspec.json.encode),
       st.none() | st.integers(-5, 300))  # fmt: skip
def test_any_body_is_read_or_refused(body: bytes, header: int | None) -> None:
    with contextlib.suppress(ServingError):
        request, _ = parse_infer(body, header, "m", "")
        assert isinstance(request, InferRequest)


@pytest.mark.ci
@pytest.mark.parametrize("depth", [100, 100_000])
def test_deep_nesting_is_refused(depth: int) -> None:
    deep = b"[" * depth + b"]" * depth
    for where in (b'"data":', b'"parameters":', b'"other":'):
        body = b'{"inputs":[{"name":"x","datatype":"FP32","shape":[1],' + where + deep + b"}]}"
        with pytest.raises(InvalidRequest):
            parse_infer(body, None, "m", "")


def body(**changes: Any) -> bytes:
    one = {"name": "x", "datatype": "FP32", "shape": [1, 2], "data": [1, 2]} | changes
    return msgspec.json.encode({"inputs": [one]})


@pytest.mark.ci
@pytest.mark.parametrize(
    "changes",
    [
        {"data": [1]},
        {"data": [[1], [2]]},
        {"data": ["1", "2"]},
        {"datatype": "INT64", "data": [1, None]},
        {"shape": [1, -2]},
        {"shape": [1 << 40, 1 << 40]},
        {"datatype": "FP33"},
        {"datatype": "INT8", "data": [1.5, 2.5]},
        {"parameters": {"binary_data_size": 8}},
        {"parameters": {"binary_data_size": True}, "data": None},
        {"parameters": {"a": {"b": 1}}},
    ],
)
def test_bodies_that_lie_are_refused(changes: dict[str, Any]) -> None:
    with pytest.raises(InvalidRequest):
        parse_infer(body(**changes), None, "m", "")


@pytest.mark.ci
def test_what_the_server_does_not_have_is_said() -> None:
    with pytest.raises(Unsupported, match="shared_memory_region"):
        parse_infer(body(parameters={"shared_memory_region": "r"}), None, "m", "")


@pytest.mark.ci
def test_answers_in_json_and_in_bytes() -> None:
    spec, array = TensorSpec("y", "FP32", (2,)), np.array([[1, 2.5]], np.float32)
    response = InferResponse("m", "1", "i", [(spec, array), (spec, array)])
    text, size = format_response(response, AnswerForm())
    found = msgspec.json.decode(text)
    assert size is None and found["outputs"][0]["data"] == [1, 2.5] and found["id"] == "i"
    text, size = format_response(response, AnswerForm(True))
    assert msgspec.json.decode(text[:size])["outputs"][1]["parameters"] == {"binary_data_size": 8}
    assert text[size:] == array.tobytes() * 2


# --- gRPC ---
@pytest.mark.ci
def test_the_carried_descriptors_are_those_of_the_proto_file(tmp_path: Any) -> None:
    from scripts.compile_protocol import compile_protocol

    compile_protocol(tmp_path / "made")
    assert (tmp_path / "made").read_bytes() == DESCRIPTORS.read_bytes()


@pytest.mark.ci
def test_our_fields_are_the_published_ones() -> None:
    from tritonclient.grpc import model_config_pb2, service_pb2

    published: dict[str, Any] = {}
    for module in (service_pb2, model_config_pb2):
        published |= module.DESCRIPTOR.message_types_by_name
    compared = 0
    for name, ours in vars(MESSAGES).items():
        if name == "service":
            continue
        theirs = published[name]
        for field in ours.DESCRIPTOR.fields:
            if (name, field.name) == ("ModelMetadataResponse", "properties"):
                # In the Open Inference Protocol but not in Triton's copy, which must skip it
                assert field.number == 6 and 6 not in theirs.fields_by_number
                continue
            other = theirs.fields_by_name[field.name]
            assert (field.number, field.type) == (other.number, other.type), (name, field.name)
            compared += 1
    assert compared > 90


@pytest.mark.ci
@given(tensors())
def test_grpc_requests(given_: tuple[str, np.ndarray]) -> None:
    datatype, array = given_
    message = MESSAGES.ModelInferRequest(model_name="m", id="i")
    message.parameters["timeout"].int64_param = 5
    tensor = message.inputs.add(name="x", datatype=datatype, shape=array.shape)
    if datatype in CONTENTS and array.size:
        getattr(tensor.contents, CONTENTS[datatype]).extend(array.ravel().tolist())
        found = read_request(message)
        np.testing.assert_array_equal(found.inputs[0][1], array)
        assert found.timeout == 5
        message.raw_input_contents.append(encode_raw(array))
        with pytest.raises(InvalidRequest):
            read_request(message)
        tensor.ClearField("contents")
    else:
        message.raw_input_contents.append(encode_raw(array))
    found = read_request(message)
    assert found.inputs[0][1].dtype == array.dtype
    np.testing.assert_array_equal(found.inputs[0][1], array)
    message.raw_input_contents.append(b"")
    with pytest.raises(InvalidRequest):
        read_request(message)


@pytest.mark.ci
@given(st.binary(max_size=200), st.integers(0, 60), st.binary(max_size=8))
def test_any_bytes_are_read_or_refused(data: bytes, at: int, change: bytes) -> None:
    message = MESSAGES.ModelInferRequest(model_name="m", raw_input_contents=[b"12345678"])
    message.inputs.add(name="x", datatype="FP32", shape=(1, 2))
    good = message.SerializeToString()
    for one in (data, good[:at] + change + good[at + len(change) :]):
        with contextlib.suppress(ServingError):
            read_request(read_message(MESSAGES.ModelInferRequest, one))


# --- between ranks ---
@pytest.mark.ci
@given(st.lists(st.integers(1, 4), min_size=1, max_size=5))
def test_batches_between_ranks(rows: list[int]) -> None:
    rng = np.random.default_rng(sum(rows))
    forms = {"a": ((3,), np.uint8), "b": ((2, 2), np.float32), "c": ((0,), DTYPES["BF16"])}
    columns = {
        name: [rng.integers(0, 9, (2 * n, *shape)).astype(dtype)[::2] for n in rows]
        for name, (shape, dtype) in forms.items()
    }
    inputs = {name: codec.Concatenated(parts) for name, parts in columns.items()}
    head, data = unpack_message(pack_values(Head(Kind.BATCH, 7, 8), TensorBatch(inputs, rows, 5)))
    batch = codec.unpack_buffer(data, TensorBatch)
    assert (head[:3], batch.rows, batch.seed) == ((Kind.BATCH, 7, 8), rows, 5)
    for name, array in batch.inputs.items():
        np.testing.assert_array_equal(np.concatenate(columns[name]), array, strict=True)
        assert not array.size or (np.shares_memory(array, data) and array.ctypes.data % 64 == 0)


@given(st.integers(0, 130), st.binary(min_size=1, max_size=4))
def test_a_damaged_batch_is_read_or_refused(at: int, change: bytes) -> None:
    whole = codec.pack_buffer(TensorBatch({"x": np.ones((2, 3))}, [2])).tobytes()
    for content in (whole[:at], whole[:at] + change + whole[at + len(change) :]):
        buffer = np.frombuffer(content, np.uint8)
        with contextlib.suppress(MpidlError):
            for value in codec.unpack_buffer(buffer, TensorBatch).inputs.values():
                assert not isinstance(value, np.ndarray) or value.nbytes <= buffer.size


@pytest.mark.ci
@given(st.lists(st.integers(0, 40_000), min_size=1, max_size=3), st.integers(0, 60), st.binary())
def test_raw_tensors_bypass_protobuf_with_its_result(sizes, at, change) -> None:
    tensors = [np.random.default_rng(size).bytes(size) for size in sizes]
    response = MESSAGES.ModelInferResponse(id="7")
    encoded = append_raw_outputs(response.SerializeToString(), map(memoryview, tensors))
    response.raw_output_contents.extend(tensors)
    streamed = MESSAGES.ModelStreamInferResponse.FromString(embed_message(2, encoded))
    assert streamed.infer_response == response

    kind = MESSAGES.ModelInferRequest
    whole = kind(model_name="m", id="7", raw_input_contents=tensors).SerializeToString()
    assert len(cut_raw_inputs(whole)[1]) == len(sizes) * (len(whole) >= SMALL)
    for data in (whole, whole[:at] + change + whole[at + len(change) :], whole[: -at or None]):
        rest, raw = cut_raw_inputs(data)
        results = []
        for content, cut in (data, []), (rest, raw):
            try:
                results.append(read_message(kind, content))
                results[-1].raw_input_contents.extend(map(bytes, cut))
            except InvalidRequest:
                results.append(None)
        assert results[0] == results[1]


@given(st.binary(max_size=200))
def test_any_message_between_ranks_is_read_or_refused(data: bytes) -> None:
    for message in (np.frombuffer(data, np.uint8), pack_message(Head(1, 2, 3))[: len(data)]):
        with contextlib.suppress(MpidlError):
            head, rest = unpack_message(message.copy())
            assert head.size == rest.size == message.size - HEAD
            unpack_object(rest, Load)


# --- settings ---
TENSOR = {"name": "x", "data_type": "FP32", "dims": [3]}


@pytest.mark.ci
def test_the_example_of_the_docs() -> None:
    page = ROOT / "docs" / "reference" / "serving.md"
    (text,) = re.findall(r"```text\n(\[server\].*?)```", page.read_text(), re.DOTALL)
    settings = read_settings(tomllib.loads(text), page)
    assert settings.models["both"].weight == 2 and len(settings.models["both"].versions) == 2


@pytest.mark.ci
@pytest.mark.parametrize(
    ("tree", "text"),
    [
        ({}, "no model"),
        ({"models": {"../a": {"path": "x"}}}, "model name"),
        ({"models": {"a": {}}}, "or versions"),
        ({"models": {"a": {"path": "x", "max_batch_size": -1}}}, "max_batch_size"),
        ({"models": {"a": {"path": "x", "input": [TENSOR, TENSOR]}}}, "distinct"),
        ({"models": {"a": {"path": "x", "input": [TENSOR | {"data_type": "F32"}]}}}, "FP32"),
        ({"models": {"a": {"path": "x", "input": [TENSOR | {"dims": [-2]}]}}}, "a.input"),
        ({"models": {"a": {"path": "x", "output": [TENSOR], "outputs": ["x"]}}}, "combined"),
        (
            {"models": {"a": {"path": "x", "max_batch_size": 0, "options": {"batch_size": 2}}}},
            "batch axis",
        ),
        ({"models": {"a": {"path": "x", "max_batch": 3}}}, "unknown key"),
        ({"models": {"a": {"versions": {"01": "x"}}}}, "version number"),
        ({"models": {"a": {"path": "x", "preferred_batch_size": [64]}}}, "above max_batch_size"),
        ({"models": {"a": {"path": "x", "default_priority_level": 2}}}, "default_priority_level"),
        ({"models": {"a": {"path": "x", "weight": float("nan")}}}, "finite"),
        ({"models": {"a": {"path": "x"}}, "servers": {}}, "unknown section"),
        ({"models": {"a": {"path": "x"}}, "server": {"in_flight": 0}}, "in_flight"),
    ],
)
def test_impossible_settings_are_refused(tree: dict[str, Any], text: str, tmp_path: Any) -> None:
    with pytest.raises(ConfigError, match=text):
        read_settings(tree, tmp_path / "models.toml")
