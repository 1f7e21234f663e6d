"""What commands give to programs: exit statuses, and the keys of their JSON.

`lists/results.txt` has a command line in each row, its exit status, and the keys of the object that
--json prints. The rows are run one after the other in one folder. A status may not change, and no
key may be lost. `python -m tests.interface.results` writes the file anew, also after a row without
results was added.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import shlex
import tempfile
from collections.abc import Iterator
from pathlib import Path

import h5py
import numpy as np

from mpidl.cli.main import main
from tests.interface.lists import FOLDER

RESULTS = FOLDER / "results.txt"
Result = tuple[int, frozenset[str]]  # exit status, keys of --json
TREES = "a,b,kind\n" + "".join(f"{n}.5,{n % 3},{'oak' if n % 2 else 'elm'}\n" for n in range(24))
SMALL = """
[data]
train = "text"
[model]
name = "gpt"
width = 8
depth = 1
heads = 1
[train]
global_batch = 8
max_steps = 1
output = "small"
"""
POLICY = """
version = 1
site = "lab.example.org"

[[grants]]
role = "admin"
subjects = ["person:ada"]
"""
SECURITY = '[security]\nidentity = "ada"\naudit = {folder = "logs"}\n'
SINFO = "cpu*|2:00:00|4|16|1000|(null)|up"
TOOLS = {"sbatch": "echo 101", "sinfo": f"echo '{SINFO}'", "sacct": "", "squeue": ""}
TOOLS |= {"scontrol": "", "srun": ""}


def make_inputs(folder: Path) -> dict[str, str]:
    """Write what the commands read; returns their environment variables."""
    texts = {"trees.csv": TREES, "text.txt": "abcdefgh" * 40, "small.toml": SMALL}
    texts |= {"policy.toml": POLICY, "security.toml": SECURITY}
    texts |= {"passphrase": "a long passphrase of a test"}
    for name, text in texts.items():
        (folder / name).write_text(text)
    (folder / "passphrase").chmod(0o600)
    with h5py.File(folder / "arrays.h5", "w") as file:
        file["x"] = np.arange(40, dtype=np.float32).reshape(10, 4)
        file["y"] = np.arange(10) % 2
    (folder / "bin").mkdir()
    for name, text in TOOLS.items():
        (folder / "bin" / name).write_text(f"#!/bin/sh\n{text}\n")
        (folder / "bin" / name).chmod(0o755)
    places = {"KEYS": "keys", "SITE": "site", "PASSPHRASE_FILE": "passphrase", "JOBS": "jobs"}
    places |= {"CLUSTER": "cluster.toml", "TUNE": "tune.json"}
    found = {f"MPIDL_{name}": str(folder / place) for name, place in places.items()}
    return found | {"PATH": f"{folder / 'bin'}:{os.environ['PATH']}"}


def run(line: str) -> tuple[Result, str]:
    """Run a command with --json; returns also what it says on stderr.

    What stands before a colon is the file of the site's security.
    """
    security, _, command = line.rpartition(": ")
    out, words = io.StringIO(), shlex.split(command)
    os.environ["MPIDL_SECURITY"] = security
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(io.StringIO()) as error:
        try:
            status = main([*words, "--json"] if words[0][0] != "-" else words)
        except SystemExit as caught:
            status = int(caught.code or 0)
    last = (out.getvalue().splitlines() or [""])[-1]
    return (status, frozenset(json.loads(last) if last[:1] == "{" else ())), error.getvalue()


def stored() -> dict[str, Result | None]:
    """The command lines of the file, and what each has given."""
    found: dict[str, Result | None] = {}
    for row in RESULTS.read_text().splitlines():
        line, *result = row.split("\t")
        found[line] = (int(result[0]), frozenset(result[1].split())) if result else None
    return found


def collect() -> Iterator[tuple[str, Result, str]]:
    """Run all command lines of the file: line, result, stderr."""
    before, environment = Path.cwd(), dict(os.environ)
    with tempfile.TemporaryDirectory() as name:
        try:
            os.environ |= make_inputs(Path(name))
            os.chdir(name)
            yield from ((line, *run(line)) for line in stored())
        finally:
            os.chdir(before)
            os.environ.clear()
            os.environ |= environment


def write() -> None:
    """Store what the commands give now."""
    rows = [(line, str(found[0]), " ".join(sorted(found[1]))) for line, found, _ in collect()]
    RESULTS.write_text("".join("\t".join(row) + "\n" for row in rows))


if __name__ == "__main__":
    write()
