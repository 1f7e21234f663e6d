"""Lets the ranks of a job exchange their start-up data through a shared directory.

MPI cannot be used for this. A process may initialize it only once, and it would then have to wait
for all other ranks at its exit, which turns the early exit of one rank into a hang.

Each rank creates an empty file whose name has its rank, host and a random token. Rank 0 answers
with one file that lists those names, so leftovers of an earlier job are never mistaken for it.
"""

from __future__ import annotations

import hashlib
import math
import os
import socket
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from mpidl.base.files import remove_tree, sharedfs, write_file
from mpidl.base.files.decoding import decode_json
from mpidl.base.files.sharedfs.kinds import is_local
from mpidl.comm import launcher
from mpidl.comm.mpi import set_limit
from mpidl.comm.polling import sleep_with_progress
from mpidl.errors import UNDECODABLE, PlatformError

# The first of these groups that a launcher sets is equal on all ranks, and differs between jobs.
JOB_NAMES = (
    ("PMIX_NAMESPACE",),
    ("PALS_APID",),
    ("FLUX_JOB_ID",),
    ("SLURM_JOB_ID", "SLURM_STEP_ID"),
)
SHORTEST, LONGEST = 0.01, 1.0  # seconds between two polls
NAMED = 8  # maximum number of missing ranks in a message
LOCAL_SECONDS = 20.0  # minimum wait for rank 0 if the directory is on a local disk
_REMEDY = (
    "pass a --run-dir that all nodes share, not one on a node-local disk; if the ranks are only "
    "late, set a longer limit (MPIDL_WATCHDOG, in seconds)"
)


class _Answer(msgspec.Struct, frozen=True):
    entries: list[str]
    content: bytes


def name_job(command: str) -> str:
    """Return a name that all ranks of this job share: from the launcher, or else `command`."""
    names = next((names for names in JOB_NAMES if names[0] in os.environ), ())
    return repr([os.environ.get(name) for name in names] or command)


def meet(
    parent: Path,
    name: str,
    rank: int,
    size: int,
    decide: Callable[[Sequence[str]], bytes],
    confirm: Callable[[bytes], None] = lambda content: None,
    label: str = "",
) -> bytes:
    """Call `decide` on rank 0 with the host of each rank, and return its result on all ranks.

    Args:
        parent: A directory that all ranks share. It is created if it is missing.
        name: Distinguishes simultaneous jobs.
        confirm: Checks the result on the other ranks. If it raises, rank 0 does not return either.
        label: What `decide` gets from this rank in place of its host.

    Raises:
        PlatformError: A rank does not arrive within MPIDL_WATCHDOG seconds, or `parent` is on a
            local disk of a node that rank 0 is not on.
        OSError: The directory cannot be written.
    """
    label = label or socket.gethostname()
    if size == 1:
        return decide([label])
    key = repr((name, size))
    folder = parent / f".start-{hashlib.sha256(key.encode()).hexdigest()[:16]}"
    entry = folder / "ranks" / f"{rank}.{os.urandom(8).hex()}.{label}"
    return _follow(entry, size, confirm) if rank else _lead(entry, size, decide)


def _lead(own: Path, size: int, decide: Callable[[Sequence[str]], bytes]) -> bytes:
    """Collect all entries, publish the answer, and delete the directory once all have read it."""
    ranks, folder = own.parent, own.parents[1]
    _register(own)
    for path in set(ranks.iterdir()) - {own}:  # ranks of this job register again
        path.unlink(missing_ok=True)
    _wait_for(folder, lambda: set(range(1, size)) - _list_entries(ranks).keys())
    arrived = _list_entries(ranks) | {0: own.name}
    entries = [arrived[rank] for rank in range(size)]
    content = decide([entry.split(".", 2)[2] for entry in entries])
    write_file(folder / "answer", msgspec.json.encode(_Answer(entries, content)))
    _wait_for(folder, lambda: _list_entries(ranks).keys() - {0})
    remove_tree(folder)
    return content


def _list_entries(ranks: Path) -> dict[int, str]:
    names = (path.name for path in ranks.iterdir() if path.name.count(".") > 1)
    return {int(rank): name for name in names if (rank := name.partition(".")[0]).isdecimal()}


def _follow(entry: Path, size: int, confirm: Callable[[bytes], None]) -> bytes:
    """Register until rank 0 has answered this entry, then delete the entry."""
    folder, answer = entry.parents[1], _Answer([], b"")
    limit, spans_nodes = set_limit(None), launcher.local_size() < size
    # Not at once: this node may be the file server, and rank 0 may be late.
    delay = max(LOCAL_SECONDS, limit / 15) if limit and spans_nodes else math.inf
    check_at = time.monotonic() + delay

    def find_missing() -> list[int]:
        nonlocal answer, check_at
        _register(entry)
        if time.monotonic() > check_at:
            check_at = math.inf
            _reject_local_disk(entry.parent)
        answer = _read_answer(folder / "answer")
        return [] if entry.name in answer.entries else [0]

    _wait_for(folder, find_missing, grace=0)
    confirm(answer.content)
    entry.unlink()
    return answer.content


def _read_answer(path: Path) -> _Answer:
    """Return rank 0's answer, or one without entries if the file is missing or damaged."""
    with suppress(FileNotFoundError, *UNDECODABLE):
        return decode_json(sharedfs.read_current(path), _Answer)
    return _Answer([], b"")


def _reject_local_disk(ranks: Path) -> None:
    """Raise PlatformError if the entries are on a local disk, and rank 0 has not made one."""
    if is_local(ranks) and 0 not in _list_entries(ranks):
        raise PlatformError(
            f"on node {socket.gethostname()}, the run directory is on a local disk and does not "
            "have the files that rank 0 writes",
            file=ranks.parents[1],
            remedy=_REMEDY,
        )


def create_shared_folder(path: Path) -> None:
    """Create a directory and its parents, which other hosts may be creating at the same time."""
    for folder in (*reversed(path.parents), path):
        if not sharedfs.exists(folder):
            with suppress(FileExistsError):
                folder.mkdir()
            sharedfs.refresh(folder)


def _register(entry: Path) -> None:
    if sharedfs.exists(entry):
        return
    create_shared_folder(entry.parent)
    sharedfs.refresh(entry)
    os.close(os.open(entry, os.O_WRONLY | os.O_CREAT, 0o666))


def _wait_for(folder: Path, find_missing: Callable[[], Iterable[int]], grace: float = 10.0) -> None:
    """Poll until no rank is missing; raise PlatformError after the start-up timeout.

    Args:
        grace: Additional seconds. Rank 0 waits longer, since only the others can name their node.
    """
    start, limit = time.monotonic(), set_limit(None)
    while missing := sorted(find_missing()):
        waited = time.monotonic() - start
        if limit and waited > limit + grace:
            raise PlatformError(
                f"node {socket.gethostname()} has waited for {limit:g} s for rank "
                + ", ".join(map(str, missing[:NAMED])),
                file=folder.parent,
                remedy=_REMEDY,
            )
        sleep_with_progress(min(max(SHORTEST, waited / 10), LONGEST))
