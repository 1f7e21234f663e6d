"""One rank of a pool (tests/jobs/pool.py) that runs Python scripts as well as mpidl commands."""

from __future__ import annotations

import runpy
import sys
from pathlib import Path
from unittest import mock

from tests.jobs.pool import serve


def run_script_or_command(args: list[str]) -> int:
    """Run `python ARGS` if the first argument is a Python file, or else `mpidl ARGS`."""
    from mpidl.cli.main import main

    if not args[0].endswith(".py"):
        return main(args)
    folder = Path(args[0]).resolve().parent
    with mock.patch.multiple(sys, argv=args, path=[str(folder), *sys.path]):
        runpy.run_path(args[0], run_name="__main__")
    for path in folder.glob("*.py"):  # the next script gets new copies of its helper modules
        sys.modules.pop(path.stem, None)
    return 0


if __name__ == "__main__":
    serve(Path(sys.argv[1]), run_script_or_command)
