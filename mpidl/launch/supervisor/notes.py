"""The small files through which a submitted job's ranks and its supervisor communicate.

They share a path prefix, which the ranks derive from MPIDL_SAVED. Their suffixes are:

* `saved`: the newest checkpoint that mpidl has written (`mpidl.checkpoint.job_progress`)
* `progress`: a text that changes with other progress, such as a finished chunk
* `resumes`: the script will resume, even if it has no checkpoint yet; from this folder, if known
* `ending`: the exit status and the error with which a rank has ended the attempt
* `code`: a script's code at its submission (`mpidl.launch.originals`)
* `end`: the script has finished
* `sigterm`: rank 0 has received SIGTERM, which may announce a preemption
* `limit`: the allocation ends within this many seconds (from the supervisor)
* `warning`: the batch script has received the scheduler's warning
* `request`, `leader`, `split`: the expected ranks, the process that is rank 0, and the error if
  there are several (`mpidl.launch.supervisor.request`)
* `attempts`: the supervisor's own state, which a requeued job reads
* `outage`: the file system error that has ended the attempt; `probe` tests for one
* `errno`: the error number of the operating system that has ended the attempt
* `final`: the attempt has ended with an error after which a restart could only do harm
* `hardware`: the node whose hardware has caused the attempt's error
* `must-load`: the script is restarted only because it seems to resume itself
* `closed`: the id of a job that must not run again, since it has finished or has a successor
* `run`, `status`: the run directory and the final exit status, for `mpidl jobs`
"""

from __future__ import annotations

import os
import re
import socket
import traceback
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from mpidl.base.environment import SAVED
from mpidl.base.files import sharedfs
from mpidl.base.files.outages import (
    describe_outage,
    try_twice,
)
from mpidl.errors import LOST, OUTAGE, MpidlError, RankLostError, find_errno, outage_code
from mpidl.launch.ending import claim_file

# Errors of CUDA, HIP and NVML that a faulty device or driver causes, unlike a bug of the program
_HARDWARE = re.compile(
    r"(?i)uncorrectable (ECC|NVLink)|ECC_?(un|not_?)correctable|fallen off the bus|GPU is lost"
    r"|busy or unavailable|No (CUDA|HIP) GPUs are available|no \w+-capable device is detected"
    r"|CUDA (error: )?unknown error|system not yet initialized|unspecified launch failure"
    r"|CUDA driver initialization failed"
)


@dataclass(frozen=True)
class JobNotes:
    """The notes of one job or array task. No job fails because a note cannot be written.

    Attributes:
        prefix: The path without a suffix. If it is empty, there are no notes.
    """

    prefix: str

    @classmethod
    def of_this_job(cls) -> JobNotes:
        """Return the notes of the job that this rank belongs to."""
        path = SAVED.value
        return cls(path.removesuffix(".saved") if path.endswith(".saved") else "")

    def path(self, kind: str) -> Path:
        """Return the path of a note."""
        return Path(f"{self.prefix}.{kind}")

    def create_folder(self) -> None:
        """Create the folder of the notes."""
        with suppress(OSError):
            self.path("").parent.mkdir(parents=True, exist_ok=True)

    def read(self, kind: str) -> str | None:
        """Return the text of a note, or None if it does not exist."""
        if self.prefix:
            with suppress(OSError):
                content = try_twice(lambda: sharedfs.read_current(self.path(kind)))
                return content.decode(errors="replace")
        return None

    def write(self, kind: str, text: str = "") -> OSError | None:
        """Replace a note atomically, or return the error. Several ranks may write at once."""
        partial = self.path(f"{kind}.{os.urandom(4).hex()}")

        def replace() -> None:
            partial.write_bytes(text.encode(errors="replace"))
            partial.replace(self.path(kind))

        try:
            if self.prefix:
                try_twice(replace)
        except OSError as error:
            return error
        return None

    def find_outage(self) -> str:
        """Describe the outage that a rank has noted, or that prevents notes; else return ""."""
        if noted := self.read("outage"):
            return noted
        error = self.write("probe", "probe")
        self.remove("probe")
        if error is None or not outage_code(error):
            return ""
        return describe_outage(OSError(error.errno, error.strerror, self.prefix))

    def claim(self, kind: str, text: str) -> bool:
        """Create a note; return False if another process has created it first."""
        sharedfs.refresh(self.path(kind))  # this host may remember an earlier attempt's note
        return claim_file(self.path(kind), text.encode(errors="replace"))

    def remove(self, *kinds: str) -> None:
        """Delete notes."""
        for kind in kinds if self.prefix else ():
            with suppress(OSError):
                sharedfs.refresh(self.path(kind))
                try_twice(self.path(kind).unlink)

    def write_ending(self, status: int, text: str = "", errno: int = 0) -> None:
        """Record why a rank ends the attempt. srun reports only the highest status of all ranks."""
        if errno:
            self.write("errno", str(errno))
        self.write("ending", f"{status} {text}".partition("\n")[0])

    def note_hardware(self, error: BaseException) -> None:
        """Record this node's name if its hardware has caused an error."""
        # mpidl's own errors also quote the errors of other ranks.
        causes = error, error.__cause__, error.__context__
        if any(_HARDWARE.search(str(e)) for e in causes if not isinstance(e, MpidlError)):
            is_task = "SLURM_STEP_NUM_TASKS" in os.environ  # mpirun forwards the first node's name
            name = os.environ.get("SLURMD_NODENAME") if is_task else None
            self.write("hardware", name or socket.gethostname().partition(".")[0])

    def read_ending(self) -> tuple[int, str]:
        """Return the status and the first line from `write_ending`, or (0, "")."""
        status, _, text = (self.read("ending") or "").partition(" ")
        return (int(status), text) if status.isdecimal() and len(status) <= 3 else (0, "")


def note_progress(mark: str) -> None:
    """Record progress other than a checkpoint file. Repeating the same `mark` is no progress."""
    JobNotes.of_this_job().write("progress", mark)


@cache
def note_chunk() -> None:
    """Record that results have been delivered. Only a process's first call writes the note."""
    note_progress(os.urandom(8).hex())


def note_outage(error: BaseException) -> int:
    """Record that a file system ends this rank, and return its exit status.

    If the note cannot be written, the status reports the outage to the supervisor.
    """
    if JobNotes.of_this_job().write("outage", describe_outage(error)):
        return OUTAGE
    return 1


def note_failure(error: BaseException) -> None:
    """Record the type and origin of a command's error; its message may quote encrypted data."""
    is_lost = isinstance(error, RankLostError) or "MPI_ERR_" in str(error)
    cause = error.__cause__ or error
    functions = [frame.f_code.co_qualname for frame, _ in traceback.walk_tb(cause.__traceback__)]
    text = " in ".join([type(cause).__name__, *functions[-1:]])
    JobNotes.of_this_job().note_hardware(error)
    JobNotes.of_this_job().write_ending(LOST if is_lost else 1, text, find_errno(error))
