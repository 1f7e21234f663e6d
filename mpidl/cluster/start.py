"""`python -m mpidl.cluster.start NOTES SCRIPT ARGUMENT...`: one rank of a job that runs a script.

The script runs as under `python SCRIPT ARGUMENT...`, with three differences. SIGUSR1, which comes
before the time limit, does not end a script that knows nothing of it. Where it has stopped a
training of mpidl, and the script then ends as if all was done, the exit status is 75 all the same.
And rank 0 leaves the file NOTES.end when it comes to the end of the script.
"""

from __future__ import annotations

import io
import os
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from types import ModuleType

from mpidl.comm import launcher
from mpidl.environment import SAVED
from mpidl.errors import STOPPED


def main(notes: str, script: str, arguments: Sequence[str]) -> None:
    """Run a script; its exceptions and its exit status are those of this process.

    Args:
        notes: Path of the notes on the job, to which suffixes are added.
    """
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    os.environ[SAVED.name] = f"{notes}.saved"
    sys.argv = [script, *arguments]
    sys.path[0] = str(Path(script).absolute().parent)
    try:
        run_script(script)
    except SystemExit as end:
        if end.code not in (None, 0):
            raise
    if was_stopped():
        sys.exit(STOPPED)
    if launcher.rank() == 0:
        Path(f"{notes}.end").touch()


def was_stopped() -> bool:
    """Whether a training of this process was stopped before its end; imports nothing for that."""
    runs, loops = map(sys.modules.get, ("mpidl.comm.signals", "mpidl.fleet.stopping"))
    return bool(runs and runs.StopRequest.ended_early) or bool(loops and loops.stops.agreed)


def run_script(path: str) -> None:
    """Execute a file as the module `__main__`, which stays until Python ends."""
    module = ModuleType("__main__")
    module.__file__ = path
    sys.modules["__main__"] = module
    with io.open_code(os.fspath(Path(path).absolute())) as file:
        code = compile(file.read(), path, "exec", dont_inherit=True)
    exec(code, vars(module))


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], sys.argv[3:])
