"""Coordinates one launcher per node, as torchrun is started, through the run directory."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace

from mpidl.comm import launcher
from mpidl.errors import ConfigError, PlatformError
from mpidl.launch import ending
from mpidl.launch.checkpoints import CheckpointTracker
from mpidl.launch.meeting import create_shared_folder, meet
from mpidl.launch.settings import RUNS, ScriptLaunch

POLL_SECONDS = 1.0
EXIT_SECONDS = 300.0  # that a launcher waits for the ranks of other nodes, as torchrun does
_CANCELED = "canceled"


@dataclass(frozen=True)
class NodeRendezvous:
    """How the launchers of a job find each other.

    Attributes:
        node_rank: The index of this node; None to number the nodes at the endpoint.
        endpoint: HOST or HOST:PORT, the same on all nodes.
    """

    node_rank: int | None = 0
    endpoint: str = ""


class NodeLaunchers:
    """The launchers of a job. Creating this object waits until all of them have started.

    Attributes:
        run: The run directory.
        ranks: The ranks of this node.
    """

    def __init__(self, settings: ScriptLaunch, rendezvous: NodeRendezvous) -> None:
        self._count = settings.nodes or 1
        self._settings = settings
        self._store: object = None  # its server must run until all nodes have their numbers
        handler = signal.signal(signal.SIGUSR1, signal.SIG_IGN)
        try:
            given = rendezvous.node_rank
            self.node_rank = self._take_number(rendezvous.endpoint) if given is None else given
            shared = self._meet(rendezvous.endpoint)
        finally:
            signal.signal(signal.SIGUSR1, handler)
        self._settings = replace(
            settings, run_dir=shared.run_dir, layout=shared.layout, job_name=shared.job_name
        )
        self.run = Path(shared.run_dir)
        first = sum(shared.layout[: self.node_rank])
        self.ranks = range(first, first + shared.layout[self.node_rank])
        self._folder = self.run
        self._polled = 0.0

    def _take_number(self, endpoint: str) -> int:
        """Return this node's index, from a counter in the store of torchrun's c10d backend."""
        from torch.distributed.elastic.rendezvous import RendezvousError, RendezvousParameters
        from torch.distributed.elastic.rendezvous.c10d_rendezvous_backend import create_backend

        name = self._settings.run_id or "none"
        parameters = RendezvousParameters("c10d", endpoint, name, self._count, self._count)
        try:
            _, store = create_backend(parameters)
        except (RendezvousError, ValueError) as error:
            raise PlatformError(
                f"cannot reach {endpoint}: {error.__cause__ or error}",
                option="--rdzv-endpoint",
                remedy="name one node of the job, and a free port on it",
            ) from error
        self._store = store
        return int(store.add(f"mpidl/{name}/nodes", 1)) - 1

    def _meet(self, endpoint: str) -> ScriptLaunch:
        settings = self._settings
        if self.node_rank >= self._count:
            raise ConfigError(
                f"this is node {self.node_rank}, but --nnodes is {self._count}",
                option="--node-rank",
                remedy="start one launcher on each node, and number the nodes from 0",
            )

        def decide(counts: Sequence[str]) -> bytes:
            run = settings.create_run_dir()
            CheckpointTracker(run).forget_failures()
            layout = tuple(map(int, counts))
            shared = ScriptLaunch("", run_dir=str(run), layout=layout, job_name=os.urandom(8).hex())
            return shared.rank_command()[-1].encode()

        # The host is omitted, since each node may know it under another name.
        name = repr((endpoint.partition(":")[2], settings.run_id, launcher.job_id()))
        parent = Path(settings.run_dir or RUNS).absolute()
        label = str(settings.per_node or 1)
        answer = meet(parent, name, self.node_rank, self._count, decide, label=label)
        return ScriptLaunch.decode(answer.decode(errors="replace"))

    def begin_attempt(self, number: int) -> ScriptLaunch:
        """Return the settings for the ranks of an attempt."""
        name = f"{self._settings.job_name}-{number}"
        self._folder = self.run / f".nodes-{name}"
        if self._count > 1:
            create_shared_folder(self._folder)
        return replace(self._settings, job_name=name)

    def report_failure(self, status: int, *, is_canceled: bool) -> None:
        """Make the other launchers end their ranks."""
        if self._count > 1:
            failure = ending.JobEnding(status, self.ranks[0], _CANCELED * is_canceled)
            ending.claim(self._folder / ending.NAME, failure)

    def poll_failure(self) -> int:
        """Return the exit status that a launcher has reported, or 0."""
        if self._count == 1 or time.monotonic() < self._polled + POLL_SECONDS:
            return 0
        self._polled = time.monotonic()
        failure = ending.read_job_ending(self._folder)
        return 0 if failure is None else failure.status

    def end_attempt(self, status: int, is_canceled: Callable[[], bool]) -> tuple[int, bool]:
        """Wait for the ranks of all nodes. Return the job's status, and whether it is canceled."""
        if self._count == 1:
            return status, is_canceled()
        if status:
            self.report_failure(status, is_canceled=is_canceled())
        (self._folder / f"{self.node_rank}.ended").touch()
        # After a final failure nothing follows, and the cause may be a node that never answers.
        waits = not status or self._settings.max_restarts
        deadline = time.monotonic() + (EXIT_SECONDS if waits else 0)
        while len(list(self._folder.glob("*.ended"))) < self._count:
            if is_canceled() or time.monotonic() > deadline:
                break
            time.sleep(POLL_SECONDS / 4)
        failure = ending.read_job_ending(self._folder) or ending.JobEnding(status, 0)
        return failure.status, failure.text == _CANCELED or is_canceled()
