"""User programs, with the results that earlier releases gave for them.

Each program in `scripts` runs on 2 ranks in an empty directory, and prints one JSON object.
`RELEASE.json` has the results of the programs that were correct in that release. Never edit a
recorded program or result: add a program instead. If a result was wrong, `corrections.toml` has
the right one and the reason.
"""

from __future__ import annotations

import json
import tomllib
from pathlib import Path
from typing import Any

HERE = Path(__file__).parent
SCRIPTS = HERE / "scripts"
PROGRAMS = sorted(path.stem for path in SCRIPTS.glob("[!_]*.py"))
RANKS = 2


def read_results() -> dict[str, dict[str, Any]]:
    """Return the recorded results by release and program."""
    return {path.stem: json.loads(path.read_text()) for path in sorted(HERE.glob("*.json"))}


def apply_corrections(results: dict[str, dict[str, Any]], text: str) -> None:
    """Replace the results that the text of corrections.toml declares wrong."""
    for entry in tomllib.loads(text).get("correction", ()):
        recorded = results[entry["release"]][entry["program"]]
        assert entry["reason"].strip() and recorded[entry["key"]] != entry["value"], entry
        recorded[entry["key"]] = entry["value"]
