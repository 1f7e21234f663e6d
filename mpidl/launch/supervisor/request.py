"""Compares the ranks that a submitted job has got with those that it has requested.

The supervisor writes the note "request" before each attempt. Every process that takes itself for
rank 0 claims the note "leader", so a second claim proves that the ranks are not one job, whatever
has separated them. If a stored batch script passes no request, its ranks check nothing.
"""

from __future__ import annotations

import os
import socket
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

import mpidl
from mpidl.base.files.decoding import decode_json
from mpidl.base.log import logger
from mpidl.comm import launcher
from mpidl.errors import UNDECODABLE, PlatformError
from mpidl.launch.process.warning import WarningWatch
from mpidl.launch.supervisor.notes import JobNotes

RIVAL_SECONDS = 5.0  # that rank 0 of too small a job waits for another rank 0
RIVAL_POLL_SECONDS = 0.1
# srun and Flux count their own nodes, which need not have different host names.
_NODE_COUNTS = {"SLURM_STEP_NUM_TASKS": "SLURM_STEP_NUM_NODES", "FLUX_JOB_SIZE": "FLUX_JOB_NNODES"}


class RankRequest(msgspec.Struct, frozen=True):
    """The ranks that the supervisor expects.

    Attributes:
        command: The mpidl command of the ranks. A rank may run other commands as subprocesses.
        attempt: A random name of the attempt.
        version: The supervisor's version of mpidl.
        is_wrapped: Whether a container or the user's own launcher starts the ranks.
    """

    command: str
    ranks: int
    nodes: int
    attempt: str
    version: str
    is_wrapped: bool = False


@dataclass(frozen=True)
class SupervisedRank:
    """This process as a rank of a submitted job."""

    notes: JobNotes
    request: RankRequest

    @classmethod
    def find(cls, notes: JobNotes, command: str) -> SupervisedRank | None:
        """Return the rank, or None if no supervisor expects ranks of this mpidl command."""
        with suppress(*UNDECODABLE):
            request = decode_json(notes.read("request") or "", RankRequest)
            if request.command == command:
                return cls(notes, request)
        return None

    def watch_warning(self) -> None:
        """Raise SIGUSR1 in this process when the allocation is about to end."""
        watch = WarningWatch(self.notes, self.request.attempt, self.request.nodes)
        watch.start()
        if self.request.command == "launch":
            watch.outlast_exec()

    def check_job(self, ranks: int, nodes: int) -> None:
        """Warn if the job differs from its request. Call it on rank 0, before any output.

        Raises:
            PlatformError: Another process is rank 0 too.
        """
        request = self.request
        is_small = ranks < request.ranks
        if not self.notes.claim("leader", f"{socket.gethostname()} {os.getpid()}"):
            if is_small or not self._has_leader_exited():
                self.notes.write("split", str(self._explain_split(ranks)))
        elif is_small and request.is_wrapped:
            self._await_rival()
        if self.notes.read("split") is not None:
            time.sleep(RIVAL_SECONDS)  # the supervisor ends all ranks, and prints the error once
            raise self._explain_split(ranks)
        for size_variable, nodes_variable in _NODE_COUNTS.items():
            if launcher.read_count([size_variable], 0) == ranks:
                nodes = launcher.read_count([nodes_variable], nodes)
        if (ranks, nodes) != (request.ranks, request.nodes):
            logger.warning(
                f"the job has requested {request.ranks} rank(s) on {request.nodes} node(s), but "
                f"{ranks} rank(s) were started on {nodes} node(s)\n"
                "  what to do: remove any fixed number of ranks from cluster.launcher, or request "
                "that number; for an image, set cluster.container instead"
            )
        if mpidl.__version__ != request.version:
            logger.warning(
                f"the ranks run mpidl {mpidl.__version__}, but their supervisor {request.version}"
            )

    def _has_leader_exited(self) -> bool:
        """Return whether the other claim is from before a wrapper script repeated the command."""
        host, _, process = (self.notes.read("leader") or "").partition(" ")
        return host == socket.gethostname() and not Path("/proc", process).exists()

    def _await_rival(self) -> None:
        deadline = time.monotonic() + RIVAL_SECONDS
        while self.notes.read("split") is None and time.monotonic() < deadline:
            time.sleep(RIVAL_POLL_SECONDS)

    def _explain_split(self, ranks: int) -> PlatformError:
        what = f"the ranks do not form one job: several processes are rank 0 of {ranks}"
        if launcher.is_launched():
            remedy = "start all ranks with one launcher that belongs to their MPI library"
        else:
            what += ", because the launcher's variables do not reach them"
            remedy = (
                "remove --cleanenv, --containall or env -i from cluster.launcher, or move the "
                "container's command to cluster.container, which passes these variables on"
            )
        return PlatformError(what, remedy=remedy)
