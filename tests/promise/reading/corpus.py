"""The tables of the corpus, and the recording of a release's results.

To record a release, run this file with that release on the path. Never record one twice:

    PYTHONPATH=CHECKOUT python tests/promise/reading/corpus.py 0.4.0
"""

from __future__ import annotations

import hashlib
import json
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

ROWS = 60


class Case(NamedTuple):
    """A table with the column "x" under test.

    Attributes:
        changed: Text in UPGRADING.md that lists why the samples differ from some release's.
    """

    cells: Sequence[Any]
    changed: str = ""
    options: Sequence[str] = ()
    name: str = "x"
    labels: Sequence[Any] = ("a", "b")
    separator: str = ","
    rows: int = ROWS

    def write(self, path: Path) -> list[str]:
        """Write the table, and return the arguments of `mpidl shard`."""
        label = "kind" if self.rows > ROWS else "label"  # the name must not decide these labels
        table = [(self.name, "size", label)]
        for row in range(self.rows):
            cells = self.cells[row % len(self.cells)], row % 7, self.labels[row % len(self.labels)]
            table.append(tuple(f'"{c}"' if self.separator in str(c) else str(c) for c in cells))
        path.write_text("".join(self.separator.join(row) + "\n" for row in table), "utf-8")
        return [str(path), "--label", label, *self.options]


IMPUTE = ("--missing", "mean")
REALS = [f"{n}.25" for n in range(ROWS)]
CASES = {
    "numbers": Case(REALS),
    "regression": Case(REALS, "a regression target, not classes", labels=REALS[::-1]),
    "gaps": Case(["1.5", "", "NA", "4"], options=IMPUTE),
    "categories": Case(["clay", "sand", "silt"]),
    "booleans": Case(["true", "false"], "columns of `true` and `false`"),
    "dates": Case([f"2024-01-{day:02}" for day in range(1, 29)]),
    "ids": Case(range(100, 160), "id columns such as", name="store_id"),
    "thousands": Case(["1,200", "950"]),
    "decimal commas": Case(["1,5", "2,25"], separator=";"),
    "three decimals": Case(["1.250", "8.125"], "between semicolons", separator=";"),
    "watts": Case([f"{n}.2 W" for n in range(ROWS)], "numbers with units"),
    "some units": Case(["5 km", "12", "7 km"]),
    "multipliers": Case(["5K", "1.5M"], "numbers with units"),
    "west": Case(["12.5°W", "13.5°W"], "`12.5°W`"),
    "fractions": Case(["8%", "0.08"], "`8%` beside `0.08`"),
    "ranges": Case(["$0 to $19,999", "$20,000 to $49,999", "$50,000 and up"]),
    "counts and ranges": Case(["0", "1-2", "3-5", ">5"]),
    "durations": Case(["6 months", "1 year", "2 years"]),
    "limits": Case([*REALS[:20], "<0.5", "<1", "<2"], "`<0.5` among measurements"),
    "months": Case([202401, 202402, 202403], "months such as `202401`", name="month"),
    "rare none": Case(["good", "poor", "None"], options=IMPUTE),
    "frequent none": Case(["None", "None", "None", "poor"], "mostly `None`"),
    "airports": Case(["LAX", "NAN"], "`NAN` among", IMPUTE),
    "places": Case(["1st", "2nd", "-"], "`-` beside `1st`", ("--read", "x=class", *IMPUTE)),
    "postcodes": Case([2139, 10001, "-"], options=("--read", "x=class", *IMPUTE)),
    "row names": Case(range(1, 61), "a row counter", name="rownames"),
    "sorted rows": Case(range(60), "a row counter", labels="a" * 30 + "b" * 30),
    "days": Case(range(1, 61), name="day"),
    "class indices": Case(REALS, labels=range(3)),
    "class codes": Case(REALS, labels=(10, 20, 30)),
    "speakers": Case(REALS, "without gaps", labels=range(150), rows=900),
    "counts": Case(REALS, "with rare values", labels=[*range(150), *[70] * 750], rows=900),
    "ages": Case(REALS, "mostly unused", labels=range(10, 95, 5), rows=340),
}


def digest(array: Any) -> str:
    return hashlib.sha256(np.asarray(array, np.float32).tobytes()).hexdigest()[:16]


def shard(case: Case, folder: Path) -> dict[str, Any] | None:
    """Return what the release on the path stores for a table; None if it rejects the table."""
    from mpidl.cli.main import main
    from mpidl.data import Reader

    try:
        if main(["shard", *case.write(folder / "a.csv"), "--out", str(folder / "data")]):
            return None
    except SystemExit:  # the release lacks an option
        return None
    manifest = json.loads((folder / "data/manifest.json").read_text())
    arrays = Reader(folder / "data").read([(0, manifest["samples"])])
    samples = {name: digest(np.nan_to_num(arrays[name], nan=-1)) for name in ("features", "label")}
    return {
        "samples": samples | {"classes": manifest["fields"]["label"].get("classes")},
        "columns": manifest["fields"]["features"].get("columns"),
        "plan": manifest.get("plan"),
    }


if __name__ == "__main__":
    lines = []
    for name, case in CASES.items():
        with tempfile.TemporaryDirectory() as folder:
            lines.append(f"{json.dumps(name)}: {json.dumps(shard(case, Path(folder)))}")
    Path(__file__).with_name(f"{sys.argv[1]}.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")
