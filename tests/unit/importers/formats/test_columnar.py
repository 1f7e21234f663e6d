"""JSONL, Arrow streams, partitioned folders, and Hugging Face files with images or text."""

from __future__ import annotations

import csv
import json
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as arrow
import pytest
from pyarrow import parquet

from mpidl.cli.main import main
from mpidl.data.schema.plan_options import read_words
from mpidl.errors import DataError
from mpidl.importers.formats import open_source, open_tables
from tests.support.data.columnar import NAMES, encoded, photos, write
from tests.support.raising import raises

pytestmark = pytest.mark.ci

pillow = pytest.importorskip("PIL.Image")
TEXTS = ["Grüße aus Köln", "", "two\nlines\n", "end"] * 3


def train_and_predict(
    folder: Path, shard: list[Any], new: Path, *more: str
) -> list[dict[str, str]]:
    assert main(["shard", *map(str, shard), "--out", str(folder / "data")]) == 0
    (folder / "run.toml").write_text(
        f'[data]\ntrain = "{folder}/data"\n[model]\nname = "mlp"\nhidden = [4]\n'
        f'[train]\nepochs = 1\nglobal_batch = 4\noutput = "{folder}/run"\n'
    )
    assert main(["train", str(folder / "run.toml")]) == 0
    out = folder / "predicted.csv"
    assert main(["predict", str(folder / "run"), str(new), "--out", str(out), *more]) == 0
    return list(csv.DictReader(out.read_text().splitlines()))


@pytest.mark.parametrize("name", ["a.jsonl", "a.ndjson", "a.json", "a.jsonl.gz", "a.arrow"])
def test_tables_equal_parquet(tmp_path: Path, name: str) -> None:
    columns = {"x": np.arange(12) / 7, "soil": ["clay", "sand"] * 6, "v": [[1.5, 2]] * 12}
    columns["label"] = np.arange(12) % 2
    wanted, actual = (open_source([write(tmp_path / n, columns)]) for n in ("b.parquet", name))
    assert actual.fields == wanted.fields
    np.testing.assert_equal(actual.read(3, 11), wanted.read(3, 11))


def test_json_cells_stay_as_written(tmp_path: Path) -> None:
    rows = [
        {"id": 2**64 - 1 - n, "at": f"2024-01-0{n + 1}T10:00:00+02:00", "m": {"on": "2024-01-02"}}
        for n in range(3)
    ]
    (path := tmp_path / "a.jsonl").write_text("\n\n".join(map(json.dumps, rows)))
    (table,) = open_tables([path], known={})
    assert table.read(table.names, 0, 3)[0].to_pylist() == [
        {"id": str(row["id"]), "at": row["at"], "m.on": "2024-01-02"} for row in rows
    ]


@pytest.mark.core
@pytest.mark.parametrize(
    "text", ["", '{"x": {"0": 1, "1": 2}}', '{"x": 1}\n{"x": "a"}', '{"x": 1}\n{"x"']
)
def test_other_json_is_rejected(tmp_path: Path, text: str) -> None:
    (path := tmp_path / "a.json").write_text(text)
    with raises(DataError, file=path) as caught:
        open_source([path])
    assert "per line" in caught.value.remedy


def partitioned(folder: Path) -> dict[str, list[Any]]:
    columns = {
        "x": list(map(float, range(24))),
        "year": [9, 10] * 12,
        "site": ["a/b", "a/b", "c d", "c d"] * 6,
        "y": [number / 4 for number in range(24)],
    }
    parquet.write_to_dataset(arrow.table(columns), folder, partition_cols=["year", "site"])
    (folder / "_SUCCESS").touch()
    write(folder / "_temporary" / "0.parquet", {"other": [1]})
    return columns


@pytest.mark.parametrize("given", ["folder", "files", "mixed types"])
def test_partition_columns_are_read(tmp_path: Path, given: str) -> None:
    truth = partitioned(tmp_path)
    files = sorted(tmp_path.glob("year=*/*/*.parquet"))
    if given == "mixed types":
        table = parquet.ParquetFile(files[0]).read()
        write(files[0], {"y": table["y"], "x": table["x"].cast(arrow.int64())})
    source = open_source(files if given == "files" else [tmp_path])
    assert source.fields["features"].columns == ("x", "year", "site=a/b", "site=c d")
    rows = zip(truth["x"], truth["year"], truth["site"], strict=True)
    wanted = [[x, year, site == "a/b", site == "c d"] for x, year, site in rows]
    assert sorted(source.read(0, 24)["features"].tolist()) == wanted
    assert "year, site" in source.notes[-1]


def test_a_folder_above_one_file_is_no_partition(tmp_path: Path) -> None:
    path = write(tmp_path / "seed=1" / "a.parquet", {"x": [1.0, 2.0], "y": [0, 1]})
    assert open_source([path]).fields["features"].columns == ("x",)


@pytest.mark.parametrize(
    ("other", "term"),
    [("test-0.parquet", "splits"), ("test/0.arrow", "splits"), ("_delta_log/0.json", "Delta")],
)
def test_folders_that_are_not_one_table(tmp_path: Path, other: str, term: str) -> None:
    for name in ("train-0.parquet", other):
        write(tmp_path / name, {"x": [1.0, 2.0], "y": [0, 1]})
    with raises(DataError, match=term, file=tmp_path):
        open_source([tmp_path])


@pytest.mark.parametrize("name", ["a.parquet", "a.arrow"])
def test_images_keep_pixels_and_class_numbers(tmp_path: Path, name: str) -> None:
    path, images, labels = photos(tmp_path / name)
    for source in (open_source([path]), open_source([tmp_path])):
        for start, stop in ((4, 11), (0, 12), (3, 3)):
            wanted = {"image": images[start:stop], "label": labels[start:stop]}
            np.testing.assert_equal(source.read(start, stop), wanted)
        assert list(source.class_names) == NAMES and "site" in source.notes[0]
        assert source.values("site").tolist() == [0, 1] * 6
    assert open_source([path], "site", size="4").fields["image"].shape == (4, 4, 3)
    table = open_source([path], "kind", plan=read_words(["img=drop"]))
    assert table.fields["features"].columns == ("site=a", "site=b")


def test_masks_and_several_image_columns(tmp_path: Path) -> None:
    images = np.random.default_rng(0).integers(0, 256, (7, 6, 8), np.uint8)
    path = write(tmp_path / "a.parquet", {"image": encoded(images), "seg": encoded(images % 3)})
    with raises(DataError, option="--feature"):
        open_source([path])
    wanted = {"image": images[2:], "mask": images[2:] % 3}
    np.testing.assert_equal(open_source([path], "seg").read(2, 7), wanted)


def test_rows_without_an_image_or_a_class(tmp_path: Path) -> None:
    cells = encoded(np.zeros((2, 4, 4), np.uint8))
    classes = {"label": {"_type": "ClassLabel", "names": NAMES}}
    path = write(tmp_path / "a.parquet", {"image": cells, "label": [-1, -1]}, **classes)
    with raises(DataError, column="label"):
        open_source([path])
    for options in ({"plan": read_words(["label=drop"])}, {"known": {"image": {}}}):
        assert list(open_source([path], **options).fields) == ["image"]
    write(path, {"image": [cells[0], {"bytes": None, "path": "/etc/a.png"}]})
    with raises(DataError, match="row 1", column="image"):
        open_source([path]).read(0, 2)


@pytest.mark.parametrize("name", ["a.parquet", "a.arrow", "a.jsonl"])
def test_labeled_text_is_a_string_field(tmp_path: Path, name: str) -> None:
    path = write(tmp_path / name, {"text": TEXTS, "label": ["bad", "good"] * 6})
    source = open_source([path])
    assert source.fields["text"].decode(source.read(1, 11)["text"]) == TEXTS[1:11]
    assert source.class_names == ("bad", "good")
    write(path, {"q": TEXTS, "a": TEXTS[::-1], "idx": range(12)})
    source = open_source([path], text="q,a")
    assert source.fields["a"].decode(source.read(0, 12)["a"]) == TEXTS[::-1]
    write(path, {"text": ["a", None], "label": [0, 1]})
    with raises(DataError, match="line 2" if name == "a.jsonl" else "row 1", column="text"):
        open_source([path])


@pytest.mark.parametrize("name", ["a.parquet", "a.arrow", "a.jsonl"])
@pytest.mark.parametrize("tokenized", [False, True])
def test_a_corpus_equals_the_text_file_of_its_rows(
    tmp_path: Path, name: str, tokenized: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    options: dict[str, Any] = {"window": 3}
    if tokenized:
        tokenizers = pytest.importorskip("tokenizers")
        words = {word: n for n, word in enumerate(dict.fromkeys(" ".join(TEXTS).split()))}
        tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(words, "end"))
        tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
        tokenizer.save(options.setdefault("tokenizer", str(tmp_path / "tokenizer.json")))
        monkeypatch.setattr("mpidl.importers.formats.text.PIECE", 20)
    plain = tmp_path / "a.txt"
    plain.write_bytes("".join(text.removesuffix("\n") + "\n" for text in TEXTS).encode())
    path = write(tmp_path / name, {"text": TEXTS, "url": ["u"] * 12})
    wanted, actual = (open_source([each], **options) for each in (plain, path))
    assert actual.samples == wanted.samples and actual.fields == wanted.fields
    for start in range(wanted.samples - 1):
        np.testing.assert_equal(actual.read(start, start + 2), wanted.read(start, start + 2))
    known = {"tokens": wanted.fields["tokens"].reference}
    for named in ({}, {"text": "text"}):
        assert open_source([path], known=known, **named).fields["tokens"].shape == (4,)


@pytest.mark.slow
def test_images_from_shard_to_predict(tmp_path: Path) -> None:
    path, images, _ = photos(tmp_path / "a.parquet")
    rows = train_and_predict(tmp_path, [path, "--size", "4"], path, "--metrics")
    assert [row["key"] for row in rows] == [f"p{number}" for number in range(12)]
    joined = tmp_path / "joined.csv"
    assert main(["predict", str(tmp_path / "run"), str(path), "--out", str(joined), "--join"]) == 0
    assert "PNG" not in joined.read_text()
    pillow.fromarray(images[5]).save(tmp_path / "new.png")
    out = tmp_path / "new.csv"
    assert (
        main(["predict", str(tmp_path / "run"), str(tmp_path / "new.png"), "--out", str(out)]) == 0
    )
    (row,) = csv.DictReader(out.read_text().splitlines())
    assert row["label"] == rows[5]["label"]
    assert main(["shard", str(path), "--like", str(tmp_path / "data"), "--out", f"{out}.data"]) == 0


@pytest.mark.slow
def test_partitions_from_shard_to_predict_on_jsonl(tmp_path: Path) -> None:
    new = write(tmp_path / "new.jsonl", truth := partitioned(tmp_path / "table"))
    rows = train_and_predict(tmp_path, [tmp_path / "table"], new, "--join")
    assert [row["site"] for row in rows] == truth["site"]
    (part,) = tmp_path.glob("table/year=9/site=c*/*.parquet")
    for path in (part, tmp_path / "table"):
        out = tmp_path / f"{path.name}.csv"
        assert main(["predict", str(tmp_path / "run"), str(path), "--out", str(out), "--join"]) == 0
        for row in csv.DictReader(out.read_text().splitlines()):
            wanted = float(rows[int(float(row["x"]))]["y_predicted"])
            assert float(row["y_predicted"]) == pytest.approx(wanted, abs=1e-5)


def test_index_points_to_shard(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = write(tmp_path / "a.parquet", {"x": [1.0]})
    assert main(["index", str(path), "--out", str(tmp_path / "data")]) == 1
    assert "mpidl shard" in capsys.readouterr().err


def test_skipped_text_columns_point_to_their_option(tmp_path: Path) -> None:
    columns = {"sentence": [f"a {n}" for n in range(12)], "label": [0, 1] * 6}
    with pytest.raises(DataError) as caught:
        open_source([write(tmp_path / "a.parquet", columns)])
    assert "--text" in caught.value.remedy
    source = open_source([write(tmp_path / "a.parquet", columns | {"idx": range(12)})])
    assert "--text sentence" in source.notes[-1]
