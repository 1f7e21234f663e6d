"""Records through the batch job: formats, ids, bad records, and changed input on resuming."""

import csv
import gzip
import json
import os
import shutil
from pathlib import Path

import numpy as np
import pyarrow as arrow
import pytest
from pyarrow import parquet

import mpidl
from mpidl.data.storage.hdf5 import open_file
from mpidl.importers.records.reader import TextCursor
from mpidl.inference.jobs.arrays import ArrayWork
from mpidl.inference.jobs.counter import ChunkCounter
from mpidl.storage import is_sealed
from tests.support.inference.jsonl import read_jsonl, write_jsonl
from tests.support.security.keys import keys as keys

pytestmark = pytest.mark.ci

COUNT = 100


@pytest.fixture(autouse=True)
def project(command):
    shutil.copy(Path(__file__).with_name("modules.py"), "net.py")


def make_rows(start=0):
    return [{"id": f"{n:04}", "x": start + n, "text": f'=ü,"{n}"\n'} for n in range(COUNT)]


def expect(row, sample):
    x = row["x"]
    outputs = {"half": x / 2, "pair": [x, -x], "loud": row["text"].upper()}
    return outputs | {"range": list(range(x % 3)), "sample": sample, "id": row["id"]}


def computed():
    values = Path("computed").read_text().split()
    Path("computed").unlink()
    return list(map(int, values))


def test_every_output_format_has_ids_and_texts(command):
    rows = make_rows()
    expected = [expect(row, sample) for sample, row in enumerate(rows)]
    parquet.write_table(arrow.Table.from_pylist(rows), "in.parquet")
    for suffix in ("jsonl", "parquet", "h5"):
        result = command(f"predict net.py:Echo in.parquet --out out.{suffix}")
    assert "net.py" in result["model"]["code"]
    assert read_jsonl("out.jsonl") == parquet.read_table("out.parquet").to_pylist() == expected
    assert b"net.py" in parquet.read_schema("out.parquet").metadata[b"prediction"]
    with open_file("out.h5") as file:
        start, stop = file["loud_offsets"][7:9]
        assert file["loud"][start:stop].tobytes().decode() == expected[7]["loud"]
        assert file["id"][7] == b"0007"
    command("predict net.py:Echo in.parquet --output loud --out out.csv")
    with open("out.csv", newline="", encoding="utf-8") as file:
        cells = [(row["id"], row["loud"]) for row in csv.DictReader(file)]
    assert cells == [(row["id"], f"'{row['loud']}") for row in expected]  # not a formula


@pytest.mark.ci("")
@pytest.mark.slow
@pytest.mark.parametrize("seal", ["", "--seal-for alice"])
def test_bad_records_stop_the_job_or_go_to_the_error_file(command, request, seal):
    if seal:
        request.getfixturevalue("keys")
    rows = make_rows()
    lines = [json.dumps(row) for row in rows]
    lines[90], lines[91] = '{"id": "0090", "x": ', '{"id": "0091", "text": "no x"}'
    Path("in.jsonl").write_text("\n" + "\n".join(lines))
    Path("fail-at-50").touch()
    line = f"predict net.py:Echo in.jsonl --batch-size 8 --out out.jsonl {seal}"
    assert "in.jsonl, line 52, id '0050'" in command(line, fails=True)
    computed()
    assert command(f"{line} --errors bad.jsonl")["errors"] == 3
    assert not set(range(15, 28)) & set(computed())  # finished before, and not among the probes
    bad = [(r["sample"], r["line"], r["id"], r["file"]) for r in read_jsonl("bad.jsonl")]
    assert bad == [(n, n + 2, None if n == 90 else f"00{n}", "in.jsonl") for n in (50, 90, 91)]
    good = [expect(row, n) for n, row in enumerate(rows) if n not in (50, 90, 91)]
    assert read_jsonl("out.jsonl") == good
    assert is_sealed("out.jsonl") == is_sealed("bad.jsonl") == bool(seal)
    assert not list(Path().glob("out.jsonl.*"))


def test_bad_first_sample_of_a_dataset_is_skipped(command):
    Path("x.txt").write_text("-1 -1 2 3 4 -1 6")
    line = "predict net.py:Echo net.py:Lines --arg path=x.txt --out out.npz --errors bad.jsonl"
    assert command(line)["samples"] == 4
    assert [record["sample"] for record in read_jsonl("bad.jsonl")] == [0, 1, 5]
    with np.load("out.npz") as file:
        assert (2 * file["half"]).tolist() == file["sample"].tolist() == [2, 3, 4, 6]


@pytest.mark.core
def test_run_without_a_checkpoint_is_not_taken_for_a_hub_model(command):
    Path("run/checkpoints").mkdir(parents=True)
    Path("run/config.json").write_text("{}")
    write_jsonl("in.jsonl", make_rows())
    error = command("predict run in.jsonl --out out.jsonl", fails=True)
    assert "checkpoint" in error and "safetensors" not in error


def write_input(kind, values):
    """Write the values, and keep the file's size and time. Return the data argument."""
    path = Path(f"in.{kind}")
    if kind == "jsonl":
        write_jsonl(path, [{"x": value} for value in values])
    elif kind == "npz":
        np.savez(path, x=np.float32(values)[:, None])
    else:
        path.write_text(" ".join(map(str, values)))
    os.utime(path, (1e9, 1e9))
    return "net.py:Lines --arg path=in.txt" if kind == "txt" else str(path)


@pytest.mark.parametrize("kind", ["jsonl", "npz", "txt"])
def test_resuming_rejects_a_change_of_finished_input_only(command, kind):
    values = list(range(100, 200))
    line = f"predict net.py:Echo {write_input(kind, values)} --batch-size 8 --out out.npz"
    Path("fail-at-190").touch()
    command(line, fails=True)
    write_input(kind, [*values[:41], 999, *values[42:]])
    assert "has changed" in command(line, fails=True)
    values[90] = 999
    write_input(kind, values)
    computed()
    command(line)
    assert 141 not in computed()
    with np.load("out.npz") as file:
        assert (2 * file["half"]).tolist() == values


def test_resuming_does_not_rewind_for_an_unfinished_chunk(command, monkeypatch):
    lines = (json.dumps({"x": n}) for n in range(600))
    Path("in.jsonl.gz").write_bytes(gzip.compress("\n".join(lines).encode()))
    line = "predict net.py:Echo in.jsonl.gz --batch-size 50 --out out.npz"
    Path("fail-at-590").touch()
    with monkeypatch.context() as patch:  # as if other ranks had died with the chunks 6 and 8
        claims = iter([range(6), range(7, 8), range(9, 12)])
        patch.setattr(ChunkCounter, "take", lambda *_: next(claims))
        command(line, fails=True)
    Path("fail-at-590").unlink()
    offsets = []
    blocks = TextCursor.blocks

    def record(cursor, offset, stop):
        offsets.append(offset)
        return blocks(cursor, offset, stop)

    monkeypatch.setattr(TextCursor, "blocks", record)
    command(line)
    assert offsets == sorted(offsets)
    with np.load("out.npz") as file:
        assert (2 * file["half"]).tolist() == list(range(600))


@pytest.mark.slow
def test_raw_arrays_of_a_built_in_model_are_digested_and_skipped(command):
    x = np.random.default_rng(0).normal(size=(5000, 3)).astype(np.float32)

    def save():
        np.savez("in.npz", x=x, label=(x[:, 0] > 0).astype(int))
        os.utime("in.npz", (1e9, 1e9))

    save()
    command("shard in.npz --out set")
    Path("mlp.toml").write_text(
        'data.train = "set"\nmodel.name = "mlp"\ntrain = { max_steps = 2, output = "run" }'
    )
    command("train mlp.toml")
    command("predict run in.npz --out whole.jsonl")
    x[4900] = np.nan
    save()
    lines = ("predict run in.npz --out out.jsonl", "evaluate run --data in.npz --out metrics.json")
    for line in lines:
        assert "4900" in command(f"{line} --batch-size 16", fails=True)
    x[7] *= -1
    save()
    for line in lines:
        assert "has changed" in command(f"{line} --batch-size 16", fails=True)
    x[7] *= -1
    save()
    for line in lines:
        result = command(f"{line} --batch-size 16 --errors bad.jsonl --overwrite")
        assert [record["sample"] for record in read_jsonl("bad.jsonl")] == [4900]
    labels = [row["label"] for row in read_jsonl("whole.jsonl") if row["sample"] != 4900]
    assert [row["label"] for row in read_jsonl("out.jsonl")] == labels
    accuracy = np.mean(np.delete(x[:, 0] > 0, 4900) == labels)
    assert read_jsonl("metrics.json")[0]["accuracy"] == result["accuracy"] == accuracy


def test_module_without_a_run_is_evaluated_and_resumed(command):
    values = list(range(100, 200))
    values[90] = -1
    line = f"evaluate net.py:Echo --data {write_input('txt', values)} --batch-size 8 --out m.json"
    command(line, fails=True)
    values[90] = 190
    write_input("txt", values)
    assert command(line)["loss"] == pytest.approx(np.mean(values) / 2)
    data = write_input("jsonl", values)
    assert command(f"evaluate net.py:Echo --data {data}")["loss"] == pytest.approx(74.75)


def test_a_begun_job_keeps_its_chunks_with_another_default_batch(command, monkeypatch):
    x = np.random.default_rng(0).normal(size=(COUNT, 3)).astype("f4")
    np.savez("in.npz", x=x, y=x[:, 0])
    mpidl.fit(x, x[:, 0], model="mlp", epochs=1, output="run", verbose=False)
    line = "predict run in.npz --metrics --out"
    expected = command(f"{line} whole.npz")
    predict = ArrayWork.predict_arrays

    def fail_late(self, rows, arrays):
        if 90 in rows:
            raise mpidl.errors.DataError("late")
        return predict(self, rows, arrays)

    with monkeypatch.context() as patch:
        patch.setattr("mpidl.inference.jobs.arrays.pass_size", lambda *_: 2)
        patch.setattr(ArrayWork, "predict_arrays", fail_late)
        command(f"{line} out.npz", fails=True)
    assert list(Path().glob("out.npz.*"))
    resumed = command(f"{line} out.npz")
    assert resumed["loss"] == pytest.approx(expected["loss"])
    np.testing.assert_allclose(np.load("out.npz")["value"], np.load("whole.npz")["value"], 1e-5)
