"""`mpidl shard` of text columns in CSV files, and of chat messages."""

import csv
import json
from pathlib import Path

import pytest

from mpidl.cli.main import main
from mpidl.data import Reader
from tests.jobs.helpers import has_line

pytestmark = pytest.mark.ci

TEXTS = ["# not a comment", ' said "no",\nthen left ', "12", "NA", "größer", "Total"]
CHAT = [{"role": "user", "content": "Hé"}, {"role": "assistant", "content": "2020-01-01"}]
CALL = [
    {"role": "user", "content": "?"},
    {"role": "assistant", "tool_calls": [{"a": 1}, {"a": ""}]},
]


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch, context):
    monkeypatch.chdir(tmp_path)


def shard(*arguments):
    assert main(["shard", *arguments, "--out", "data", "--overwrite"]) == 0
    with Reader("data") as reader:
        arrays, fields = reader.read([(0, len(reader))]), reader.fields
    return {name: list(fields[name].decode(array)) for name, array in arrays.items()}, fields


@pytest.mark.parametrize("labels", [[0, 10, 2, 1, 2, 0], ["b", "a", "b", "c", "a", "a"]])
def test_csv_gives_the_same_dataset_as_jsonl(labels):
    rows = [
        {"id": len(text), "text": text, "label": label}
        for text, label in zip(TEXTS, labels, strict=True)
    ]
    Path("a.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    with open("a.csv", "w", newline="", encoding="cp1252") as file:
        writer = csv.DictWriter(file, ["id", "text", "label"], delimiter=";")
        writer.writeheader()
        writer.writerows(rows)
    values, fields = shard("a.csv", "--text", "text", "--encoding", "cp1252")
    assert (values["text"], values["id"]) == (TEXTS, list(map(len, TEXTS)))
    assert (values, fields) == shard("a.jsonl", "--text", "text")


def test_messages_keep_their_keys_and_types():
    Path("a.jsonl").write_text("".join(json.dumps({"messages": m}) + "\n" for m in (CHAT, CALL)))
    assert list(map(json.loads, shard("a.jsonl")[0]["messages"])) == [CHAT, CALL]


@pytest.mark.parametrize(
    ("first", "bad"),
    [
        ({"messages": CHAT}, '{"messages": ['),
        ({"messages": CHAT}, '{"messages": [{"role": "user"}]}'),
        ({"messages": CHAT}, '{"prompt": "a"}'),
        ({"prompt": "a", "completion": "b"}, '{"prompt": "a", }'),
    ],
)
def test_a_bad_record_is_named(first, bad, capsys):
    Path("a.jsonl").write_text(f"{json.dumps(first)}\n\n{bad}\n")
    assert main(["shard", "a.jsonl", "--text", ",".join(first), "--out", "data"]) != 0
    assert has_line(capsys.readouterr().err, "a.jsonl", "line 3")


def test_alpaca_is_detected_in_csv_unless_it_has_numbers():
    Path("a.csv").write_text("instruction,input,output\nAdd,1 and 2,three\nGreet,,hello\n")
    expected = {"prompt": ["Add\n\n1 and 2", "Greet"], "completion": ["three", "hello"]}
    assert shard("a.csv")[0] == expected
    Path("a.csv").write_text("instruction,input,output\n1.5,2,3\n4,7,1\n")
    assert "features" in shard("a.csv")[1]
