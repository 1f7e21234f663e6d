"""Every reader of text follows the byte order mark, or else --encoding, or else UTF-8."""

import bz2
import json
from pathlib import Path

import numpy as np
import pytest

from mpidl.errors import ConfigError, DataError
from mpidl.importers.formats import open_source
from mpidl.importers.records.files import RecordFiles
from tests.support.raising import raises

WORDS = {
    "cp1250": ("Łódź", "Wrocław"),
    "cp1252": ("Köln", "Zürich"),
    "cp1251": ("Москва", "Казань"),
    "shift_jis": ("表示", "ポスト"),  # their second bytes are \\ and |
    "utf-16-be": ("Łódź", "東京"),
}


def write_text(suffix, words):
    rows = [{"x": n + 0.5, "y": words[n % 2]} for n in range(20)]
    if suffix == "jsonl":
        return "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows)
    return "x|y\n" + "".join(f"{row['x']}|{row['y']}\n" for row in rows)


def read(path, **options):
    if "txt" in path.name:
        source = open_source([path], format="text", window=8, **options)
    else:
        source = open_source([path], "y", **options)
    return source.class_names, source.read(0, source.samples)


@pytest.mark.parametrize("suffix", ["csv", "jsonl", "txt"])
@pytest.mark.parametrize("encoding", WORDS)
def test_a_file_gives_the_samples_of_utf8_or_an_error(tmp_path, suffix, encoding):
    text = write_text(suffix, WORDS[encoding])

    def save(name, content):
        (path := tmp_path / name).write_bytes(content)
        return path

    expected = read(save(f"clean.{suffix}", text.encode()))
    plain = save(f"plain.{suffix}", text.encode(encoding))
    np.testing.assert_equal(read(plain, encoding=encoding), expected)
    packed = save(f"packed.{suffix}.bz2", bz2.compress(text.encode(encoding)))
    np.testing.assert_equal(read(packed, encoding=encoding), expected)
    for marked in "utf-8-sig", "utf-16":  # the mark decides
        path = save(f"marked.{suffix}", text.encode(marked))
        np.testing.assert_equal(read(path, encoding=encoding), expected)
        np.testing.assert_equal(read(path), expected)
    if suffix != "txt" or "16" in encoding:  # a model of bytes needs no text
        with raises(DataError, match="--encoding"):
            read(plain)
    if suffix != "txt":
        with RecordFiles([plain], None, {"encoding": encoding}) as files:
            assert [record.text("y") for record in files.scan()] == [*WORDS[encoding]] * 10


@pytest.mark.parametrize("encoding", ["zlib", "nonsense"])
def test_an_unknown_encoding_is_an_error(tmp_path, encoding):
    Path(path := tmp_path / "a.csv").write_text(write_text("csv", "ab"))
    with raises(ConfigError, option="--encoding"):
        read(path, encoding=encoding)
