"""Reads and writes JSON Lines files."""

import json
from pathlib import Path

from mpidl.storage import read_bytes


def write_jsonl(path, rows):
    Path(path).write_text("".join(f"{json.dumps(row)}\n" for row in rows))


def read_jsonl(path):
    return [json.loads(line) for line in read_bytes(Path(path)).splitlines()]
