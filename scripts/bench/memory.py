"""Peak memory of training, prediction and export, in bytes per parameter and rank.

    PYTHONPATH=. python scripts/bench/memory.py [NAME]...

`tests/support/peak_memory.py` has the method and the names.
"""

from __future__ import annotations

import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from mpidl.report.table import markdown_table
from tests.support.peak_memory import BARS, RANKS, Bar, bytes_per_parameter


def measure(bar: Bar, folder: Path) -> dict[str, str]:
    """Return the row of a command: its peak and its limit on each number of ranks."""
    row, command = {"command": bar.title}, bar.prepare(folder)
    for ranks in RANKS:
        row[f"{ranks} ranks"] = f"{bytes_per_parameter(ranks, command):.2f}"
        row[f"limit on {ranks}"] = f"{bar.limit(ranks):.2f}"
    print(row, file=sys.stderr)
    return row


if __name__ == "__main__":
    with TemporaryDirectory() as scratch:
        print(markdown_table([measure(BARS[name], Path(scratch)) for name in sys.argv[1:] or BARS]))
