"""Raw columns by name give the results of `mpidl predict` on a file with the same rows."""

from __future__ import annotations

import asyncio
import csv
import json
import threading
from pathlib import Path
from typing import Any

import h5py
import msgspec
import numpy as np
import pytest
import tritonclient.grpc.aio as triton

import mpidl
from mpidl.cli.main import main
from mpidl.serving.endpoints.grpc import Service, make_server
from mpidl.serving.models.table import TableInput, open_table_input
from mpidl.serving.protocol.errors import InvalidRequest
from mpidl.task import FieldSpec, InputSpec
from mpidl.task.spec import TargetSpec
from tests.unit.serving.served import Served, serve

pytestmark = pytest.mark.ci

WIDE = [f"x{number}" for number in range(70)]
NEW = {
    "soil": ["clay", " sand ", "peat", None, "a=b", "NA"],
    "height": [2.5, None, 1.0, -999.0, 0.25, 7.0],
    "price": ["$1,200.50", "$3.00", None, "$7", "$15,000", "$0.5"],
    "wet": [True, False, True, True, False, False],
    "plot": [7, 12, 99, 7, 30, 12],
}
DATATYPES = {"soil": "BYTES", "height": "FP64", "price": "BYTES", "wet": "BOOL", "plot": "INT32"}


def write_csv(path: Path, columns: dict[str, Any]) -> None:
    with path.open("w", newline="") as file:
        csv.writer(file).writerows([list(columns), *zip(*columns.values(), strict=True)])


def train(folder: Path, name: str, columns: dict[str, Any], *options: str) -> None:
    write_csv(folder / f"{name}.csv", columns | {"kind": ["oak", "elm", "ash"] * 20})
    data, config = folder / f"{name}-data", folder / f"{name}.toml"
    assert not main(["shard", f"{folder}/{name}.csv", "--label", "kind", f"--out={data}", *options])
    config.write_text(
        f'data.train = "{data}"\nmodel = {{ name = "mlp", hidden = [8] }}\n'
        f'train = {{ epochs = 1, global_batch = 12, output = "{folder / name}" }}\n'
    )
    assert not main(["train", str(config)])


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Train "trees", which imputes missing values, and "wide", which rejects them."""
    made, rng = tmp_path_factory.mktemp("table"), np.random.default_rng(0)
    columns = {
        "height": [None, -999, *rng.uniform(0, 9, 58).round(2)],
        "soil": rng.choice(["clay", "sand", "a=b"], 60),
        "wet": rng.random(60) < 0.5,
        "price": [f"${price:,.2f}" for price in rng.uniform(1, 9000, 60)],
        "plot": rng.choice([7, 12, 30], 60),
    }
    options = "--missing", "mean", "--missing-value", "height=-999", "--read", "plot=word"
    train(made, "trees", columns, *options)
    train(made, "wide", {name: rng.normal(size=60).round(3) for name in WIDE})
    write_csv(made / "new.csv", NEW)
    assert not main(["predict", f"{made}/trees", f"{made}/new.csv", "--out", f"{made}/p.h5"])
    (made / "models.toml").write_text('models.trees.path = "trees"\nmodels.wide.path = "wide"\n')
    return made


@pytest.fixture(scope="module")
def expected(folder: Path) -> np.ndarray:
    with h5py.File(folder / "p.h5") as file:
        return np.array(file["probability"])


def tensor(name: str, data: list[Any], datatype: str = "", shape: Any = None) -> dict[str, Any]:
    datatype = datatype or DATATYPES.get(name, "FP32")
    return {"name": name, "datatype": datatype, "shape": shape or [len(data)], "data": data}


def request(rows: slice = slice(None), **changed: Any) -> dict[str, Any]:
    """Return a request for rows of NEW, with some tensors replaced, or removed if None."""
    tensors = {name: tensor(name, values[rows]) for name, values in NEW.items()} | changed
    return {"inputs": [each for each in tensors.values() if each]}


def probabilities(response: dict[str, Any]) -> np.ndarray:
    (output,) = [each for each in response["outputs"] if each["name"] == "probability"]
    return np.reshape(output["data"], output["shape"])


def test_rest_equals_predict(folder: Path, context: Any, expected: np.ndarray) -> None:
    async def test(served: Served) -> None:
        status, response = await served.call("trees/infer", request())
        assert status == 200, response
        np.testing.assert_allclose(probabilities(response), expected, atol=1e-6)
        assert "peat" in response["parameters"]["notes"]
        singles = [served.call("trees/infer", request(slice(row, row + 1))) for row in range(6)]
        for row, (status, response) in enumerate(await asyncio.gather(*singles)):
            assert status == 200, (row, response)
            np.testing.assert_allclose(probabilities(response)[0], expected[row], atol=1e-6)
        as_strings = {
            name: tensor(name, ["" if v is None else str(v) for v in values], "BYTES", [6, 1])
            for name, values in NEW.items()
        }
        unused = {"kind": tensor("kind", ["?"] * 6, "BYTES"), "remark": tensor("remark", [1] * 6)}
        _, response = await served.call("trees/infer", request(**as_strings, **unused))
        np.testing.assert_allclose(probabilities(response), expected, atol=1e-6)

    serve(folder / "models.toml", context, test)


def test_a_narrow_array_is_not_rounded(tmp_path: Path, context: Any) -> None:
    x = np.random.default_rng(0).normal(1e7, 0.1, (60, 1))
    run = mpidl.fit(x, x[:, 0] > 1e7, model="mlp", epochs=3, output=tmp_path / "run", verbose=False)
    (tmp_path / "models.toml").write_text('models.narrow.path = "run"\n')

    async def test(served: Served) -> None:
        name = (await served.call("narrow"))[1]["inputs"][0]["name"]
        sent = tensor(name, x[:6, 0].tolist(), "FP64", [6, 1])
        _, response = await served.call("narrow/infer", {"inputs": [sent]})
        np.testing.assert_allclose(probabilities(response), run.predict_proba(x[:6]), atol=1e-6)

    serve(tmp_path / "models.toml", context, test)


def test_a_narrow_column_is_not_rounded(tmp_path: Path, context: Any) -> None:
    times = np.random.default_rng(0).normal(1e7, 0.1, 60).tolist()
    train(tmp_path, "narrow", {"t": times})
    expected = mpidl.load(tmp_path / "narrow").predict_proba(tmp_path / "narrow.csv")
    (tmp_path / "models.toml").write_text('models.narrow.path = "narrow"\n')

    async def test(served: Served) -> None:
        _, response = await served.call(
            "narrow/infer", {"inputs": [tensor("t", times[:6], "FP64")]}
        )
        np.testing.assert_allclose(probabilities(response), expected[:6], atol=1e-6)
        assert (await served.call("narrow"))[1]["columns"][0]["datatype"] == "FP64"

    serve(tmp_path / "models.toml", context, test)


@pytest.mark.slow
def test_the_feature_vector_still_works(folder: Path, context: Any, expected: np.ndarray) -> None:
    async def test(served: Served) -> None:
        vector = [2.5, 0, 1, 0, 1, 1200.5, 0, 0, 1]
        body = {"inputs": [tensor("features", vector, shape=[1, 9])]}
        _, response = await served.call("trees/infer", body)
        np.testing.assert_allclose(probabilities(response), expected[:1], atol=1e-6)
        assert "parameters" not in response

    serve(folder / "models.toml", context, test)


@pytest.mark.slow
def test_grpc_with_the_triton_client(folder: Path, context: Any, expected: np.ndarray) -> None:
    def as_input(name: str, array: np.ndarray, datatype: str) -> Any:
        return triton.InferInput(name, array.shape, datatype).set_data_from_numpy(array)

    inputs = [
        as_input("soil", np.array([text or "" for text in NEW["soil"]], object), "BYTES"),
        as_input("price", np.array([text or "" for text in NEW["price"]], object), "BYTES"),
        as_input("height", np.array(NEW["height"], np.float32), "FP32"),
        as_input("wet", np.array(NEW["wet"]), "BOOL"),
        as_input("plot", np.array(NEW["plot"], np.float16), "FP16"),
    ]
    wide = [as_input(name, np.zeros(2, np.float32), "FP32") for name in WIDE]

    async def test(served: Served) -> None:
        rpc, port = make_server(served.server, "127.0.0.1:0")
        await rpc.start()
        async with triton.InferenceServerClient(f"127.0.0.1:{port}") as client:
            result = await client.infer("trees", inputs)
            assert (await client.infer("wide", wide)).as_numpy("label").shape == (2,)
            metadata = await client.get_model_metadata("trees")
            config = (await client.get_model_config("trees")).config
        await rpc.stop(None)
        np.testing.assert_allclose(result.as_numpy("probability"), expected, atol=1e-6)
        assert "peat" in result.get_response().parameters["notes"].string_param
        assert [each.name for each in metadata.inputs] == ["features"]
        ours = Service(served.server).messages.ModelMetadataResponse
        properties = ours.FromString(metadata.SerializeToString()).properties
        _, rest = await served.call("trees")
        for key in ("columns", "classes"):
            assert json.loads(properties[key]) == rest[key]
            assert json.loads(config.parameters[key].string_value) == rest[key]

    serve(folder / "models.toml", context, test)


def test_metadata_lists_columns_and_classes(folder: Path, context: Any) -> None:
    async def test(served: Served) -> None:
        _, metadata = await served.call("trees")
        assert metadata["inputs"] == [{"name": "features", "datatype": "FP32", "shape": [-1, 9]}]
        assert metadata["classes"] == ["ash", "elm", "oak"]
        assert [(c["name"], c["datatype"], c.get("categories")) for c in metadata["columns"]] == [
            ("height", "FP32", None),
            ("soil", "BYTES", ["a=b", "clay", "sand"]),
            ("wet", "BOOL", None),
            ("price", "FP32", None),
            ("plot", "BYTES", ["12", "30", "7"]),
        ]
        assert all(column["nullable"] for column in metadata["columns"])

    serve(folder / "models.toml", context, test)


def test_errors_name_the_column(folder: Path, context: Any) -> None:
    wide = [tensor(name, [0.5]) for name in WIDE]
    cases = [
        ("trees", request(soil=None), "'soil'"),
        ("trees", request(height=tensor("height", ["tall"] * 6, "BYTES")), "'height'"),
        ("trees", request(height=tensor("height", [1e300] * 6)), "'height'"),
        ("trees", request(height=tensor("height", [1.0] * 5)), "'height'"),
        ("trees", request(height=tensor("height", [1.0] * 12, shape=[6, 2])), "'height'"),
        ("trees", request(soil=tensor("soil", ["clay"] * 33)), "max_batch_size"),
        ("trees", request(again=tensor("wet", [True] * 6)), "'wet'"),
        ("trees", {"inputs": [tensor("other", [1.0])]}, "'soil'"),
        ("trees", {"inputs": []}, "no columns"),
        ("wide", {"inputs": [tensor("x0", [None]), *wide[1:]]}, "'x0'"),
        ("wide", {"inputs": [tensor(f"y{n}", [1]) for n in range(300)]}, "inputs"),
    ]

    async def test(served: Served) -> None:
        assert (await served.call("wide/infer", {"inputs": wide}))[0] == 200
        for model, body, term in cases:
            status, response = await served.call(f"{model}/infer", body)
            assert status == 400 and term in response["error"].split("; send")[0], response
        body = {"inputs": [tensor("features", ["clay"] * 9, "BYTES", [1, 9])]}
        status, response = await served.call("trees/infer", body)
        assert status == 400 and "'soil'" in response["error"]

    serve(folder / "models.toml", context, test)


@pytest.mark.slow
def test_a_model_stays_loaded_while_columns_are_encoded(
    folder: Path, context: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    started, unloaded, encode = threading.Event(), threading.Event(), TableInput.encode

    def slow_encode(*arguments: Any) -> Any:
        started.set()
        unloaded.wait(60)
        return encode(*arguments)

    async def test(served: Served) -> None:
        pending = asyncio.create_task(served.call("trees/infer", request()))
        await asyncio.to_thread(started.wait, 60)
        await served.repository.unload("trees")
        await served.call("wide/infer", {"inputs": [tensor("features", [0] * 70, shape=[1, 70])]})
        unloaded.set()
        assert (await pending)[0] == 200

    monkeypatch.setattr(TableInput, "encode", slow_encode)
    serve(folder / "models.toml", context, test)


def test_a_model_without_a_reading_plan() -> None:
    """Models of 0.2.0 and of DataFrames store only the names of their features."""
    field = FieldSpec("features", (3,), columns=("soil=clay", "soil=sand", "height"))
    spec = InputSpec("regression", (field,), TargetSpec())
    table = open_table_input(spec)
    assert table is not None and table.columns == {"soil": ["clay", "sand"], "height": []}
    inputs = [("height", np.array([2.0])), ("soil", np.array([b"sand"], object))]
    assert table.encode(inputs, 4)[0][0][1].tolist() == [[0, 1, 2]]
    heights = np.array([1.0, 2.0, 3.0, -999.0])  # 0.2.0 took this for a number
    several = [("height", heights), ("soil", np.array([b"clay"] * 4, object))]
    assert table.encode(several, 4)[0][0][1][:, 2].tolist() == heights.tolist()
    for bad in ([("other", np.ones(1))], [inputs[0], ("soil", np.array([b"\xff"], object))]):
        with pytest.raises(InvalidRequest, match="'soil'"):
            table.encode(bad, 4)
    windows = msgspec.structs.replace(field, reference={"frames": 3})
    assert open_table_input(msgspec.structs.replace(spec, features=(windows,))) is None
