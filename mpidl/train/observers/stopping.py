"""What a run does when it is asked to stop, and what it says when its launcher ends it.

At Ctrl-C mpirun of Open MPI shows nothing more of what ranks print, and kills them soon after. So
rank 0 writes to the standard error of mpirun itself, where that is a process of this node.
"""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path

from mpidl.comm.signals import StopRequest
from mpidl.train.observers.events import Observer, RunStart, SavedRecord

LAUNCHERS = {"mpirun", "mpiexec", "orterun", "prterun", "prun"}


class StopObserver(StopRequest, Observer):
    """Lets a run listen to signals from its first step to its end."""

    def run_started(self, start: RunStart) -> None:
        """Install the handlers."""
        StopRequest.ended_early = False
        self.install()

    def stopping(self, step: int) -> None:
        """Note it for who started this program (`mpidl.cluster.start`)."""
        StopRequest.ended_early = True


class ResumeHint(Observer):
    """Tells, at a signal, from where the run can go on.

    Args:
        ranks: Number of ranks, for the command that goes on.
    """

    def __init__(self, output: Path, ranks: int) -> None:
        self._output = output
        self._command = shlex.join(resuming(sys.argv, ranks))
        self._launcher = os.getppid()
        self._out = _open_errors(self._launcher)
        self._saved = 0

    def run_started(self, start: RunStart) -> None:
        """The run may go on from a checkpoint."""
        self._saved = start.step if start.resumed else 0

    def saved(self, record: SavedRecord) -> None:
        """A later state is there."""
        self._saved = record.step

    def tell(self) -> None:
        """Say it, from a handler of signals."""
        if self._out is None:
            return
        kept = f"{self._output} has the state of step {self._saved}; go on from there with"
        if not self._saved:
            kept = f"{self._output} has no state yet, as no epoch has ended; start again with"
        text = (
            f"\nmpidl: mpirun ends this run, maybe before it can save its last steps.\n"
            f"  {kept}\n    {self._command}\n"
            f"  'kill -USR1 {self._launcher}' in place of Ctrl-C lets a run save and end in order\n"
        )
        try:
            os.write(self._out, text.encode())
        except OSError:
            self.close()  # nobody reads it any more

    def close(self) -> None:
        """Close the file."""
        descriptor, self._out = self._out, None  # first: a signal handler may call `tell`
        if descriptor is not None:
            os.close(descriptor)


def resuming(arguments: Sequence[str], ranks: int) -> list[str]:
    """The command that goes on with a run.

    Args:
        arguments: Those of this process, its program first.
    """
    program, *given = arguments
    command = ["mpidl"] if Path(program).name in ("mpidl", "__main__.py") else ["python", program]
    left = [text for text in given if text not in ("--overwrite", "--resume", "--auto-resume")]
    more = ["--auto-resume"] if left[:1] == ["train"] else []  # also where nothing is saved yet
    return ["mpirun", "-n", str(ranks), *command, *left, *more]


def _open_errors(process: int) -> int | None:
    """The standard error of a launcher on this node; None: the parent is none."""
    try:
        if Path(f"/proc/{process}/comm").read_text().strip() not in LAUNCHERS:
            return None
        return os.open(f"/proc/{process}/fd/2", os.O_WRONLY | os.O_APPEND | os.O_NOCTTY)
    except OSError:
        return None
