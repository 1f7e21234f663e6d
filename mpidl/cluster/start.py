"""`python -m mpidl.cluster.start NOTES SCRIPT ARGUMENT...`: runs a user's script on one rank.

This behaves like `python SCRIPT ARGUMENT...`, with three differences. SIGUSR1, which announces the
time limit, is ignored unless the script handles it. If that signal stopped mpidl training, the exit
status is 75 even if the script then finishes normally. Rank 0 creates the file NOTES.end when the
script completes.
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
    """Run a script, propagating its exceptions and exit status.

    Args:
        notes: Path prefix of the job's status files.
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
    """Return whether a signal stopped mpidl training in this process. Imports no modules."""
    runs, loops = map(sys.modules.get, ("mpidl.comm.signals", "mpidl.fleet.stopping"))
    return bool(runs and runs.StopRequest.ended_early) or bool(loops and loops.stops.agreed)


def run_script(path: str) -> None:
    """Execute a file as the module `__main__`, and keep that module loaded until Python exits."""
    module = ModuleType("__main__")
    module.__file__ = path
    sys.modules["__main__"] = module
    with io.open_code(os.fspath(Path(path).absolute())) as file:
        code = compile(file.read(), path, "exec", dont_inherit=True)
    exec(code, vars(module))


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], sys.argv[3:])
