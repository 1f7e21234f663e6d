"""The files that earlier releases have stored.

`releases/RELEASE.tar.xz` has datasets, configurations, runs, unfinished jobs and programs.
`releases/RELEASE.json` has that release's results for them, by the name of the check (`checks.py`).
Up to 0.4.0, an archive's `expected.json` has further losses:

- evaluate: of the newest checkpoint on its test data;
- resume: of the steps after it, or of the test data 5 steps later, on 2 ranks (0.4.0: on one).
"""

from __future__ import annotations

import json
import os
import tarfile
from pathlib import Path
from typing import Any

from packaging.version import Version

FOLDER = Path(__file__).parent / "releases"
RESULTS = {
    path.stem: json.loads(path.read_text())
    for path in sorted(FOLDER.glob("*.json"), key=lambda path: Version(path.stem))
}
STORED_IN = "/srv/stored"  # the folder in which the releases wrote these files
FIRST, SECOND, THIRD, FOURTH = RELEASES = "0.1.0", "0.2.0", "0.3.0", "0.4.0"  # with expected.json
# The changelog's steps for the programs of a release: the file, its text, and the replacement
UPGRADE_STEPS = {
    "0.9.0": ("toolkit/train.py", "context=context", "comm=context"),
    "0.12.0": ("programs/pair_loops.py", ', defaults="0.12"', ""),
}


def unpack(release: str, folder: Path) -> dict[str, Any]:
    """Unpack the files of a release, and return its `expected.json`, if it has one."""
    with tarfile.open(FOLDER / f"{release}.tar.xz") as archive:
        if hasattr(tarfile, "data_filter"):  # from Python 3.11.4 on
            archive.extraction_filter = tarfile.data_filter
        archive.extractall(folder)
    _relocate(folder.absolute())
    if release in UPGRADE_STEPS:
        name, old, new = UPGRADE_STEPS[release]
        (folder / name).write_text((folder / name).read_text().replace(old, new))
    return json.loads((folder / "expected.json").read_text()) if release in RELEASES else {}


def _relocate(folder: Path) -> None:
    """Adjust the absolute paths and file times in indexes and in a script's run directory."""
    datasets = {folder / name for name in ("written", "sweep", "sources")}
    for manifest in folder.glob("place/**/manifest.json"):
        tree = json.loads(manifest.read_text().replace(STORED_IN, str(folder)))
        for shard in tree["shards"]:
            if datasets.isdisjoint(Path(shard["file"]).parents):
                shard["file"] = str(folder / "place" / Path(shard["file"]).name)
            os.utime(shard["file"], ns=(shard["mtime_ns"],) * 2)
        manifest.write_text(json.dumps(tree))
        manifest.with_suffix(".sha256").unlink(missing_ok=True)
    for name in ("script", "submitted", "launched", "consent"):
        for file in (folder / name).rglob("*"):
            if file.is_file() and file.suffix not in (".flight", ".h5"):
                content = file.read_bytes()
                if STORED_IN.encode() in content:
                    file.write_bytes(content.replace(STORED_IN.encode(), bytes(folder)))
        for record in (folder / name).glob("*/checkpoints.json"):
            for path, (mtime, _) in json.loads(record.read_text())["files"].items():
                os.utime(path, ns=(mtime, mtime))


def read_steps(run: Path) -> list[dict[str, Any]]:
    """Return the record of each step in the metrics of a run."""
    records = map(json.loads, (run / "metrics.jsonl").read_text().splitlines())
    return [record for record in records if record["kind"] == "step"]


def read_losses(run: Path) -> dict[str, float]:
    """Return the loss of each step of a run."""
    return {str(record["step"]): record["loss"] for record in read_steps(run)}
