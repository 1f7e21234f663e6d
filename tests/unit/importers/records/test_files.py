"""The streaming reader of records, against the values that were written."""

import numpy as np
import pytest

from mpidl.errors import DataError
from mpidl.importers.records import index, reader
from mpidl.importers.records.files import RecordFiles
from tests.support.data.records import (
    FILES,
    count_read_bytes,
    draw_rows,
    to_csv,
    to_jsonl,
    to_parquet,
)
from tests.support.raising import raises

pytestmark = pytest.mark.ci


@pytest.mark.parametrize("name", FILES)
def test_any_range_has_the_records_that_were_written(tmp_path, name):
    rows, paths = draw_rows(900), [tmp_path / f"1-{name}", tmp_path / f"2-{name}"]
    for path, part in zip(paths, (rows[:600], rows[600:]), strict=True):
        path.write_bytes(FILES[name](part))
    with RecordFiles(paths).scan() as files:
        everything = list(files)
        assert [record.checked() for record in everything] == rows
        assert [record.id for record in everything] == [row["id"] for row in rows]
        for low, size in np.random.default_rng(0).integers(0, (860, 40), (20, 2)).tolist():
            assert files.read(low, low + size) == everything[low : low + size]


@pytest.mark.parametrize(
    ("name", "content", "line", "term"),
    [
        ("a.jsonl", b'{"text": "a"}\n\n{"text": "b\n{"text": "c"}', 3, "JSON"),
        ("a.jsonl", b'{"text": "a"}\n[1]\n{"text": "c"}', 2, "object"),
        ("a.jsonl", b'{"text": "a"}\n{"id": 7, "text": null}\n{"text": "c"}', 2, "id '7'"),
        ("a.csv", b'n,text\n1,"a\na"\n2,b,b\n3,c', 4, "3 cell"),
        ("a.csv", b'n,text\n1,a\n2,"b"b\n3,c', 3, "quote"),
        ("a.txt", b"a\r\xe9\rc", 2, "--encoding"),
    ],
)
def test_bad_record_is_named_and_the_next_is_read(tmp_path, name, content, line, term):
    (path := tmp_path / name).write_bytes(content)
    _, bad, last = RecordFiles([path])
    with raises(DataError, file=path) as caught:
        bad.text("text")
    assert term in str(caught.value) and f"line {line}" in caught.value.where
    assert last.text("text") == "c"


@pytest.mark.parametrize(
    ("content", "term"),
    [('n,text\n1,"a\n2,b\n3,c\n', "quote"), ("a,a\n1,2\n", "several"), ("text\n", "no records")],
)
def test_file_that_would_lose_records_is_rejected(tmp_path, content, term):
    (path := tmp_path / "a.csv").write_text(content)
    with raises(DataError, match=term, file=path):
        RecordFiles([path])


@pytest.mark.parametrize("name", ["part-00000", "a.txt", "a.jsonl"])
def test_json_that_would_be_read_as_text_is_rejected(tmp_path, name):
    (path := tmp_path / name).write_text(to_jsonl(draw_rows(2)))
    if path.suffix:
        assert not RecordFiles([path]).notes()
    else:
        with raises(DataError, match=".jsonl", file=path):
            RecordFiles([path]).notes()


def test_single_column_may_hold_unquoted_separators(tmp_path):
    (path := tmp_path / "a.csv").write_bytes("text\nçà, b; c\n#d\n".encode("cp1252"))
    assert [r.text("text") for r in RecordFiles([path], None, {"encoding": "cp1252"})] == [
        "çà, b; c",
        "#d",
    ]


def test_images_come_from_folders_paths_and_bytes(tmp_path):
    (tmp_path / "set/cat").mkdir(parents=True)
    (tmp_path / "set/cat/1.png").write_bytes(b"pixels")
    (tmp_path / "list.jsonl").write_text('{"image": "set/cat/1.png"}\n{"image": "lost.png"}')
    (tmp_path / "a.parquet").write_bytes(to_parquet([{"image": {"bytes": b"pixels", "path": ""}}]))
    found, listed, lost, stored = RecordFiles(
        [tmp_path / name for name in ("set", "list.jsonl", "a.parquet")]
    )
    assert (found.id, found.get("label")) == ("cat/1.png", "cat")
    assert {record.image_bytes("image") for record in (found, listed, stored)} == {b"pixels"}
    with raises(DataError, match="lost.png"):
        lost.image_bytes("image")


TEXTS = ["café, noir", "#thé vert", "eggs; 12 or more"] * 4
TABLE = to_csv([{"review": text, "n": n} for n, text in enumerate(TEXTS)], lineterminator="\n")
HEADER, *ROWS = TABLE.splitlines(keepends=True)
SAVED = {
    "concatenated": ("".join([HEADER, *ROWS[:5], "\ufeff", HEADER, *ROWS[5:]]).encode(), {}),
    "comment": (f"# an export\n{TABLE}".encode(), {}),
    "title and total": (f"Survey\n\n{TABLE}Total,66\n".encode(), {}),
    "skipped": (f"a,b\n{TABLE}c,d\n".encode(), {"skip_rows": 1, "skip_footer": 1}),
    "windows": (TABLE.encode("cp1252"), {"encoding": "cp1252"}),
    "mac": (TABLE.replace("\n", "\r").encode(), {}),
    "padded": ("\n".join(["n, review", *(f'1, "{text}"' for text in TEXTS)]).encode(), {}),
    "no header": ("".join(ROWS).encode(), {"header": False}),
    "one column": ("\n".join(["review", *TEXTS]).encode(), {}),
}


@pytest.mark.parametrize("is_named", [True, False])
@pytest.mark.parametrize("name", SAVED)
def test_csv_files_as_people_save_them(tmp_path, name, is_named):
    content, options = SAVED[name]
    (path := tmp_path / "a.csv").write_bytes(content)
    field = "column1" if name == "no header" else "review"
    with RecordFiles([path], None, options | ({"text": field} if is_named else {})) as files:
        assert [record.text(field) for record in files.scan()] == TEXTS


@pytest.mark.parametrize("before", [0, 1100])
@pytest.mark.parametrize("odd", [['"Yes," she said.'], ['"a', "b", 'c"'], ['"a', "b"]], ids=len)
def test_tsv_without_quoting_is_found_anywhere(tmp_path, before, odd):
    texts = ['"whole"', *["a b"] * before, *odd, "é"]
    content = "label\ttext\n" + "".join(f"x\t{text}\n" for text in texts)
    (path := tmp_path / "a.tsv").write_bytes(content.encode())
    with RecordFiles([path]).scan() as files:
        assert [record.text("text") for record in files.read(0, len(files))] == texts


@pytest.mark.core
@pytest.mark.parametrize(
    "content", ['[{"a": 1}, {"a": 2}', '[{"a": 1}] {}', '[{"a": "}, {"a": "}]']
)
def test_damaged_array_is_rejected(tmp_path, content):
    (path := tmp_path / "a.json").write_text(content)
    with raises(DataError, file=path):
        RecordFiles([path]).scan()


@pytest.mark.parametrize("name", ["plain.jsonl", "array.json", "plain.csv"])
def test_record_over_the_limit_is_skipped(tmp_path, monkeypatch, name):
    monkeypatch.setattr(reader, "LONGEST", 5000)
    rows = [{"n": 1, "text": text} for text in ("a", "b," * 50_000, "c")]
    (path := tmp_path / name).write_bytes(FILES[name](rows))
    first, long, last = RecordFiles([path])
    assert (first.text("text"), long.problem, last.text("text")) == ("a", reader.TOO_LONG, "c")


@pytest.mark.ci("packed.jsonl.gz")
@pytest.mark.slow
@pytest.mark.parametrize("name", ["plain.csv", "array.json", "packed.jsonl.gz", "whole.parquet"])
def test_every_other_range_is_read_in_one_pass(tmp_path, monkeypatch, name):
    monkeypatch.setattr(index, "MARKS", 1000)
    random = np.random.default_rng(0)
    rows = [{"text": random.bytes(200).hex()} for _ in range(4000)]
    write = FILES.get(name, lambda rows: to_parquet(rows, len(rows)))
    size = (path := tmp_path / name).write_bytes(write(rows))
    with RecordFiles([path]).scan() as files:
        before = count_read_bytes()
        for low in range(0, 3990, 6):
            assert [record.fields for record in files.read(low, low + 3)] == rows[low : low + 3]
        assert count_read_bytes() - before < 1.2 * size


@pytest.mark.core
def test_default_json_of_pandas_is_explained(tmp_path):
    (path := tmp_path / "a.json").write_text('{"text": {"0": "a", "1": "b"}}')
    with raises(DataError, file=path) as caught:
        RecordFiles([path])
    assert "orient" in caught.value.remedy


@pytest.mark.parametrize("seed", range(40))
def test_no_text_is_dropped_for_its_content(tmp_path, seed):
    random = np.random.default_rng(seed)
    name = str(random.choice(["text", "review"]))
    usual = [f"{n} stars" if seed % 2 else f"about {n}" for n in range(12)]
    odd = [name, "Total", "Average", "Sum", "# 1 seller", "% off", "// so", "Source: me"]
    texts = [*usual, *map(str, random.permutation(odd)[:5])]
    columns = [[name], [name, "n"], ["n", name]][seed % 3]
    rows = [{name: text, "n": n % 4} for n, text in enumerate(texts, seed)]
    (path := tmp_path / "a.csv").write_text(to_csv([{c: r[c] for c in columns} for r in rows]))
    with RecordFiles([path], None, {"text": name} if seed % 5 else {}).scan() as files:
        assert [record.text(name) for record in files] == texts


@pytest.mark.parametrize(
    ("content", "count", "option"),
    [
        ("0,1\n0.5,2\n3,4\n", 2, ""),
        ("0,1\ngood,2\nbad,4\n", 2, ""),
        ("0\ngood\nbad\n", 2, ""),
        ("0,1\n1,0\n3,4\n", 3, "--header"),
        ("400,410\n0.5,0.2\n0.3,0.4\n", 3, "--header"),
        ("text,n\na,1\nb,2\nTotal,3\n", 2, ""),
        ("text,n\na,4\n" + "b,3\n" * 40 + "Average,3\n", 42, ""),
        ("text\na\n\ufefftext\nb\n", 2, ""),
    ],
)
def test_the_first_and_the_last_row(tmp_path, content, count, option):
    (path := tmp_path / "a.csv").write_text(content)
    if option:
        with raises(DataError, option=option):
            RecordFiles([path])
    with RecordFiles([path], None, {"header": False} if option else {}).scan() as files:
        assert len(files) == count


@pytest.mark.parametrize("before", [0, 300])
def test_a_long_text_is_no_further_id(tmp_path, before):
    rows = [{"id": 1, "text_id": text} for text in [*["a"] * before, "kata " * 300]]
    (path := tmp_path / "a.jsonl").write_text(to_jsonl(rows))
    with RecordFiles([path]).scan() as files:
        assert files.keys == ["id"] and [record.checked() for record in files] == rows
