"""Formats TOML values and comments for human-edited files."""

from __future__ import annotations

import json
import textwrap
from typing import Any

COLUMNS = 100


def write_value(value: Any) -> str:
    """Format a number, string, list or table as single-line TOML."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, str):
        # JSON's escapes are TOML's, but for the one control character that JSON leaves as it is
        return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
    if isinstance(value, dict):
        inner = ", ".join(f"{key} = {write_value(item)}" for key, item in value.items())
        return f"{{ {inner} }}" if inner else "{}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(write_value(item) for item in value)}]"
    return repr(value)


def write_comment(text: str) -> list[str]:
    """Wrap text as comment lines, replacing non-printable characters with "?"."""
    shown = "".join(letter if letter.isprintable() else "?" for letter in text)
    return textwrap.wrap(
        shown, COLUMNS, initial_indent="# ", subsequent_indent="#   ", break_on_hyphens=False
    )
