"""Opens all stored files of earlier releases, with the commands of users: `make test-promise`.

python -m tests.promise [WORD...]: only checks whose names have one of these words. Ends with status
1 if a number is not what it was.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from tests.promise.stored import RELEASES, read_losses, unpack

Check = tuple[str, Callable[[], float]]  # what it opens, and by how much its numbers differ
TOLERANCE = 2e-3  # other processors round otherwise, also in the choice of the largest gradients
STEPS = 5
NOTHING_SELECTED = 5  # an exit status of pytest


def mpidl(*words: str, ranks: int = 1) -> dict[str, Any]:
    """The result of a command.

    Raises:
        RuntimeError: It failed; with its error.
    """
    launcher = ["mpirun", "-n", str(ranks)] if ranks > 1 else []
    command = [*launcher, sys.executable, "-m", "mpidl", *words, "--json"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    if done.returncode:
        said = [line for line in done.stderr.splitlines() if "error" in line]
        raise RuntimeError((said or [done.stderr[-300:]])[0])
    found: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    return found


def look(folder: Path) -> float:
    """Whether all samples of a data set are there."""
    manifest = json.loads((folder / "manifest.json").read_text())
    (part,) = mpidl("look", str(folder))["parts"]
    return float(part["samples"] != manifest["samples"])


def evaluate(run: str, loss: float) -> float:
    """The loss of the test data."""
    return float(abs(mpidl("evaluate", f"runs/{run}")["loss"] - loss))


def resume(run: str, wanted: dict[str, float] | float) -> float:
    """The losses of the next steps, or that of the test data after them."""
    newest = max(int(path.stem[5:]) for path in Path("runs", run).glob("checkpoints/step-*.h5"))
    last = newest + (len(wanted) if isinstance(wanted, dict) else STEPS)
    epochs = 4 if isinstance(wanted, dict) else 3
    settings = (f"train.max_steps={last}", f"train.epochs={epochs}")
    more = [word for one in settings for word in ("--set", one)]
    made = mpidl("train", f"configs/{run}.toml", "--resume", *more, ranks=2)
    if not isinstance(wanted, dict):
        return float(abs(made["loss"] - wanted))
    found = read_losses(Path("runs", run))
    return max(abs(found[step] - loss) for step, loss in wanted.items())


def checks(expected: dict[str, Any]) -> Iterator[Check]:
    """All checks of the files in the working directory."""
    for path in sorted(Path().glob("*/**/manifest.json")):
        yield f"data set {path.parent}", partial(look, path.parent)
    for run, loss in expected["evaluate"].items():
        yield f"evaluate {run}", partial(evaluate, run, loss)
    for run, losses in expected["resume"].items():
        yield f"resume {run}", partial(resume, run, losses)


def passes(name: str, check: Callable[[], float]) -> bool:
    """Whether a check passes; prints its result."""
    try:
        error = check()
        said = "" if error <= TOLERANCE else f": differs by {error:.2g}"
    except (RuntimeError, OSError, subprocess.TimeoutExpired) as failure:
        said = f": {failure}"
    print(f"{'FAILED' if said else 'ok'} {name}{said}", flush=True)
    return not said


def main(words: list[str]) -> int:
    """Run the checks; returns the exit status."""
    root, failed = Path.cwd(), 0
    os.environ["PYTHONPATH"] = str(root)
    for release in RELEASES:
        with tempfile.TemporaryDirectory(prefix="mpidl-promise-") as folder:
            expected = unpack(release, Path(folder))
            os.chdir(folder)
            for name, check in checks(expected):
                if not words or any(word in f"{release} {name}" for word in words):
                    failed += not passes(f"{release} {name}", check)
            os.chdir(root)
    selection = [] if "0.5.0" in words else ["-k", " or ".join(words)]
    tests = [sys.executable, "-m", "pytest", "-q", "tests/promise/test_unfinished.py", *selection]
    failed += subprocess.run(tests).returncode not in (0, NOTHING_SELECTED)
    print(f"{failed} failed" if failed else "all files of earlier releases give their numbers")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
