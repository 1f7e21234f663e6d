"""Templates and presets, alone and in `mpidl shard`."""

import json
from pathlib import Path

import pytest

from mpidl.cli.main import main
from mpidl.data import Reader
from mpidl.errors import ConfigError, DataError
from mpidl.importers.records.record import FileRecord
from mpidl.importers.records.template import RecordTemplate, describe_ignored
from tests.support.raising import raises

RECORD = FileRecord(Path("a"), 1, {"q": "{n}", "n": 3, "e": "", "a b": {"c": ["x", "y"], "d": 1}})
CHAT = [{"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}]


@pytest.mark.parametrize(
    ("template", "expected"),
    [
        (r"{q}\n{{{n}}}", {"text": "{n}\n{3}"}),
        ("prompt={a b.c[-1]}={a b.c.0}", {"prompt": "y=x"}),
        ("{n}, {e?}; {absent?}.", {"text": "3."}),
        ("label={n}", {"label": 3}),
    ],
)
def test_template_inserts_fields(template, expected):
    assert RecordTemplate.parse([template]).render(RECORD) == expected


@pytest.mark.parametrize("template", ["{q", "alpacca", "promt={q}"])
def test_invalid_template_is_rejected(template):
    with raises(ConfigError, option="--template"):
        RecordTemplate.parse([template])


@pytest.mark.parametrize("path", ["q.__class__", "a b.c[2]", "a b.c"])
def test_path_reaches_only_the_scalars_of_a_record(path):
    with raises(DataError, column=path):
        RecordTemplate.parse([f"{{{path}}}"]).render(RECORD)


def test_ignored_fields_include_nested_ones():
    assert describe_ignored([RECORD], ["q", "a b.c[0]"]).split(", ") == ["n", "e", "a b.d"]


@pytest.mark.ci
@pytest.mark.parametrize(
    ("record", "options", "expected"),
    [
        (
            {"instruction": "a", "input": "b", "output": "c"},
            [],
            {"prompt": "a\n\nb", "completion": "c"},
        ),
        (
            {"conversations": [{"from": "human", "value": "a"}, {"from": "gpt", "value": "b"}]},
            [],
            {"messages": json.dumps(CHAT)},
        ),
        ({"custom_id": "r", "body": {"messages": CHAT}}, [], {"messages": json.dumps(CHAT)}),
        ({"text": "a", "turns": ["b"]}, ["--template", "{text}:{turns[0]}"], {"text": "a:b"}),
    ],
)
def test_shard_stores_the_inputs_and_the_template(tmp_path, record, options, expected):
    (folder := tmp_path / "parts").mkdir()
    (folder / "README.md").touch()
    (folder / "0.json").write_text(json.dumps([record | {"unused": 1}], indent=1))
    (folder / "1.jsonl").write_text(json.dumps(record | {"unused": ["x"]}))
    assert main(["shard", str(folder), "--out", str(tmp_path / "data"), *options]) == 0
    with Reader(tmp_path / "data") as reader:
        arrays = reader.read([(0, 2)])
        actual = {name: list(reader.fields[name].decode(arrays[name])) for name in arrays}
        assert RecordTemplate.parse(reader.manifest.plan.template).texts.keys() == expected.keys()
    assert actual == {name: [text, text] for name, text in expected.items()}


@pytest.mark.ci
@pytest.mark.parametrize("options", [[], ["--text", "text"], ["--format", "text"]])
def test_shard_names_a_deeply_nested_record(tmp_path, capsys, options):
    deep = "[" * 100_000 + "]" * 100_000
    (path := tmp_path / "a.jsonl").write_text(f'{{"text": "a", "x": 1}}\n{{"x": {deep}}}')
    assert main(["shard", str(path), "--out", str(tmp_path / "data"), *options]) == 1
    error = capsys.readouterr().err
    assert "line 2" in error and "nested" in error


@pytest.mark.ci
def test_one_error_names_all_columns_of_lists(tmp_path, capsys):
    rows = ({"x": n, "tags": ["a"], "authors": [{"a": 1}], "y": n / 3} for n in range(9))
    (path := tmp_path / "a.jsonl").write_text("\n".join(map(json.dumps, rows)))
    assert main(["shard", str(path), "--out", str(tmp_path / "data")]) == 1
    error = capsys.readouterr().err
    assert "tags=drop" in error and "authors=drop" in error
