"""Generates record files, and counts the bytes that are read from them."""

import csv
import gzip
import io
import json
from pathlib import Path

import numpy as np
import pyarrow as arrow
from pyarrow import parquet

PIECES = [
    "a",
    "ü",
    "漢",
    ",",
    ";",
    '"',
    "\n",
    "\r\n",
    "\t",
    "#",
    " x",
    "=1",
    "\\",
    "]",
    "{",
    "\u2028",
]


def draw_rows(count):
    random = np.random.default_rng(count)
    texts = ("".join(random.choice(PIECES, random.integers(1, 9))) for _ in range(count))
    return [{"id": f"{number:05}", "text": text} for number, text in enumerate(texts)]


def to_jsonl(rows, end="\n"):
    return "".join(json.dumps(row, ensure_ascii=False) + end for row in rows)


def to_csv(rows, **dialect):
    writer = csv.DictWriter(text := io.StringIO(newline=""), list(rows[0]), **dialect)
    writer.writeheader()
    writer.writerows(rows)
    return text.getvalue()


def to_parquet(rows, group=100):
    parquet.write_table(arrow.Table.from_pylist(rows), file := io.BytesIO(), row_group_size=group)
    return file.getvalue()


FILES = {
    "plain.jsonl": lambda rows: to_jsonl(rows).encode()[:-1],
    "windows.jsonl": lambda rows: to_jsonl(rows, "\r\n\r\n").encode("utf-8-sig"),
    "packed.jsonl.gz": lambda rows: gzip.compress(to_jsonl(rows).encode()),
    "array.json": lambda rows: json.dumps(rows, indent=2).encode(),
    "indented.json": lambda rows: "\n".join(json.dumps(row, indent=1) for row in rows).encode(),
    "plain.csv": lambda rows: to_csv(rows).encode(),
    "excel.csv": lambda rows: f"{to_csv(rows, delimiter=';')};\r\n\r\n".encode("utf-8-sig"),
    "declared.csv": lambda rows: f"sep=|\n{to_csv(rows, delimiter='|')}".encode(),
    "wide.tsv": lambda rows: to_csv(rows, delimiter="\t").encode("utf-16"),
    "groups.parquet": to_parquet,
}


def count_read_bytes():
    return int(Path("/proc/self/io").read_text().split()[1])
