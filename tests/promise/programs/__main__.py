"""Record the results of a release: python -m tests.promise.programs CHECKOUT [PROGRAM...]

CHECKOUT is the source tree of the release, with compiled kernels. Each program runs under an
mpirun of its own. Results that are already recorded stay as they are.
"""

from __future__ import annotations

import json
import sys
import tempfile
from contextlib import chdir
from pathlib import Path
from typing import Any

from tests.jobs.helpers import finish, start
from tests.promise.programs import HERE, PROGRAMS, RANKS, SCRIPTS, read_results

IDENTIFY = "import json, mpidl; print(json.dumps({mpidl.__file__: mpidl.__version__}))"


def run_python(checkout: Path, ranks: int, *args: str) -> dict[str, Any]:
    """Run Python with the mpidl of a checkout, and return the JSON object that it prints."""
    with tempfile.TemporaryDirectory(prefix="mpidl-record-") as folder, chdir(folder):
        variables = {
            "PYTHONPATH": str(checkout),
            "XDG_CONFIG_HOME": f"{folder}/config",
            "HF_HUB_OFFLINE": "1",
            "TORCH_DEVICE_BACKEND_AUTOLOAD": "0",  # the entry point is the installed release's
        }
        job = finish(start(ranks, "python", *args, **variables))
    if job.status:
        sys.exit(f"{args[-1]} failed with status {job.status}:\n{job.err}")
    return job.result


def record(checkout: Path, names: list[str]) -> None:
    """Add the results of programs to the file of a release."""
    ((file, release),) = run_python(checkout, 1, "-c", IDENTIFY).items()
    if not Path(file).is_relative_to(checkout):
        sys.exit(f"expected the mpidl of {checkout}, but Python imports {file}")
    results = read_results().get(release, {})
    for name in names:
        if name not in results:
            results[name] = run_python(checkout, RANKS, str(SCRIPTS / f"{name}.py"))
            lines = [f'"{key}": {json.dumps(results[key])}' for key in sorted(results)]
            (HERE / f"{release}.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")
            print(f"recorded {name} for {release}", flush=True)


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    record(Path(sys.argv[1]).resolve(), sys.argv[2:] or PROGRAMS)
