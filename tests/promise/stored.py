"""The stored files of earlier releases, which models have made with these releases.

An archive a release, with paths relative to its folder: data sets in `d` or `data`, a
configuration and a run folder of the same name in `configs` and `runs`, and `expected.json`, the
losses of that release:

- evaluate: of the newest checkpoint on its test data;
- resume: of the steps after it, or of the test data 5 steps later, on 2 ranks.

The archive of 0.5.0 has other checks; see `test_unfinished.py`.
"""

from __future__ import annotations

import json
import tarfile
from pathlib import Path
from typing import Any

FIRST, SECOND, THIRD, FOURTH = RELEASES = "0.1.0", "0.2.0", "0.3.0", "0.4.0"


def unpack(release: str, folder: Path) -> dict[str, Any]:
    """Unpack the files of a release.

    Returns:
        What is expected of them.
    """
    with tarfile.open(Path(__file__).parent / f"{release}.tar.xz") as archive:
        if hasattr(tarfile, "data_filter"):  # from Python 3.11.4 on
            archive.extraction_filter = tarfile.data_filter
        archive.extractall(folder)
    found: dict[str, Any] = json.loads((folder / "expected.json").read_text())
    return found


def read_losses(run: Path) -> dict[str, float]:
    """The losses of all steps in the metrics of a run, by step."""
    records = map(json.loads, (run / "metrics.jsonl").read_text().splitlines())
    return {str(one["step"]): one["loss"] for one in records if one["kind"] == "step"}
