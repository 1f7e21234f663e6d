"""Reads plain lines of prompts from a file whose suffix suggests records, such as prompts.csv."""

from __future__ import annotations

import csv
from contextlib import suppress
from itertools import islice
from pathlib import Path

from mpidl.data.records.files import HEAD_RECORDS
from mpidl.data.records.record import record_kind
from mpidl.files import reading
from mpidl.log import logger
from mpidl.storage import current_operation, read_bytes

MAX_BYTES = 64 << 20  # every rank holds these prompts in memory
_FIELDS = frozenset({"prompt", "messages", "text"})


def read_prompt_lines(path: Path, encoding: str) -> list[str]:
    """Return the lines of a CSV or JSON file that has no records; nothing for other files."""
    kind = record_kind(path)
    if kind not in ("csv", "json") or not path.is_file():
        return []
    current_operation().authorize_data(path)
    with reading(path):
        if path.stat().st_size > MAX_BYTES:
            return []
        content = read_bytes(path)
    try:
        text = content.decode(encoding or "utf-8-sig")
    except (UnicodeDecodeError, LookupError):  # the reader of records reports it
        return []
    lines = [line for line in text.splitlines() if line.strip()]
    if not lines:
        return lines
    if _is_table(lines) if kind == "csv" else lines[0].lstrip().startswith(("{", "[")):
        return []
    logger.warning(
        f"{path} has no field of prompts, so each line is a prompt, including the first. End its "
        "name in .txt if this is intended, or name a field with --text"
    )
    return lines


def _is_table(lines: list[str]) -> bool:
    """Return whether the first line names a field of prompts, or has the cells of most others."""
    for separator in ",;\t|":
        with suppress(csv.Error):
            header, *rows = islice(csv.reader(lines, delimiter=separator), HEAD_RECORDS)
            matching = sum(len(row) == len(header) > 1 for row in rows)
            if 2 * matching > len(rows) or _FIELDS & {name.strip().lower() for name in header}:
                return True
    return False
