"""Elects the rank that ends a job, so that a failure gives one message and one exit status."""

from __future__ import annotations

import os
import re
import sys
import traceback
from contextlib import suppress
from pathlib import Path

import msgspec

from mpidl.base.environment import DECRYPTED
from mpidl.base.files import publish_new, sharedfs
from mpidl.base.files.decoding import decode_json
from mpidl.base.files.outages import ignoring_outages
from mpidl.comm.fault import flight
from mpidl.errors import UNDECODABLE
from mpidl.migrations.stamps import add_version, read_versioned

NAME = "ending.json"
REDACTED = "the message is only in the job's output, because an input is encrypted"
# Errors of gloo, NCCL and the TCPStore that mean that another rank has ended or hangs
_PEER_LOST = re.compile(
    r"gloo.*(closed by peer|reset by peer|Broken pipe|Timed out waiting)|ncclRemoteError"
    r"|DistNetworkError: (Failed to recv|Connection reset|Broken pipe)|failed to recv, got 0"
    r"|MPI_ERR_(PROC_FAILED|PROC_ABORTED|REVOKED)|RankLostError"
)


class JobEnding(msgspec.Struct, frozen=True):
    """Why a job has ended before all its ranks finished.

    Attributes:
        status: The exit status of the job.
        rank: The rank that ended it.
        text: The message of that rank; empty for a stop at the time limit.
        is_final: Whether a restart could only do harm.
        is_outage: Whether a file system has caused the error.
        errno: The error number of the operating system, if it has caused the error.
    """

    status: int
    rank: int
    text: str = ""
    is_final: bool = False
    is_outage: bool = False
    errno: int = 0


def claim(path: Path, ending: JobEnding) -> bool:
    """Store `ending` unless another rank was first; return whether this rank must report it."""
    return claim_file(path, msgspec.json.encode(add_version(ending)))


def claim_file(path: Path, content: bytes) -> bool:
    """Create a complete file; return False only if another process has created it first."""
    partial = path.with_name(f"{path.name}.{os.urandom(8).hex()}")
    try:
        partial.write_bytes(content)
        return publish_new(partial, path)
    except OSError:  # several winners are better than none
        return True
    finally:
        with suppress(OSError):
            partial.unlink(missing_ok=True)


def read_job_ending(job: Path) -> JobEnding | None:
    """Return the ending in the folder of a job, or None if no rank has claimed one."""
    try:
        return decode_json(read_versioned(job / NAME), JobEnding)
    except (OSError, *UNDECODABLE):
        return None


def read_ending(run: Path) -> JobEnding | None:
    """Return why the latest job of a run has ended early, or None if no rank has reported it."""
    if jobs := flight.jobs(run):
        return read_job_ending(jobs[-1])
    return None


def exit_status(error: BaseException) -> int:
    """Return the status with which Python exits after an uncaught exception."""
    if isinstance(error, KeyboardInterrupt):
        return 130
    if not isinstance(error, SystemExit):
        return 1
    if isinstance(error.code, int):
        return error.code & 0xFF
    return int(error.code is not None)


def format_failure(error: BaseException) -> str:
    """Return the traceback of an error without the launcher's own frames, ending in a newline."""
    frames, package = error.__traceback__, str(Path(__file__).parent)
    while frames is not None and frames.tb_frame.f_code.co_filename.startswith(package):
        frames = frames.tb_next
    text = "".join(traceback.format_exception(type(error), error, frames))
    return text.encode(errors="backslashreplace").decode()


def redact_failure(error: BaseException) -> str:
    """Return the text to store in place of an error's message, or "" if that may be stored.

    The message may quote a sample after any rank or DataLoader worker has decrypted a file.
    """
    sealed = sys.modules.get("mpidl.storage.sealed")
    is_marked = bool(DECRYPTED.value)  # if the marker cannot be read, it may exist
    with ignoring_outages():
        is_marked = is_marked and sharedfs.exists(Path(DECRYPTED.value))
    if not (is_marked or (sealed and sealed.inputs_since(0))):
        return ""
    place = ""
    if frames := traceback.extract_tb(error.__traceback__):
        place = f" at {frames[-1].filename!r}, line {frames[-1].lineno}"
    return f"{type(error).__name__}{place}: {REDACTED}"


def summarize_failure(error: BaseException) -> str:
    """Return the type and message of an error for a plaintext file of the run directory."""
    return redact_failure(error) or f"{type(error).__name__}: {error}"


def is_peer_lost(text: str) -> bool:
    """Return whether a traceback is only the consequence of another rank's end."""
    return _PEER_LOST.search(text) is not None
