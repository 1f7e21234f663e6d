"""User programs, with the results that earlier releases gave for them.

Each program in `scripts` runs on 2 ranks in an empty directory, and prints one JSON object.
`RELEASE.json` has the results of the programs that were correct in that release. Never edit a
recorded program or result: add a program instead.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

HERE = Path(__file__).parent
SCRIPTS = HERE / "scripts"
PROGRAMS = sorted(path.stem for path in SCRIPTS.glob("[!_]*.py"))
RANKS = 2


def read_results() -> dict[str, dict[str, Any]]:
    """Return the recorded results by release and program."""
    return {path.stem: json.loads(path.read_text()) for path in sorted(HERE.glob("*.json"))}
