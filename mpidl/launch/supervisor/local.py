"""Runs the ranks of a script on this machine, and passes signals on to them.

On a single node mpirun starts them, so that the script can use MPI. It runs in a session of its
own, and handles neither their signals nor their streams: see `mpidl.launch.process.lifeline`.
"""

from __future__ import annotations

import math
import os
import shutil
import signal
import subprocess
import sys
import time
from collections import deque
from contextlib import closing, suppress
from pathlib import Path

from msgspec.structs import replace

from mpidl.base.environment import outside_job
from mpidl.base.log import logger
from mpidl.comm.fault import flight
from mpidl.comm.fault.diagnosis import diagnose
from mpidl.errors import LOST, STOPPED, is_access_failure
from mpidl.launch.checkpoints import CheckpointTracker
from mpidl.launch.ending import read_job_ending
from mpidl.launch.files.saving import wait_for_saves
from mpidl.launch.process.lifeline import BLOCKED, Lifelines
from mpidl.launch.settings import PLACEHOLDER, SHUTDOWN_SECONDS, ScriptLaunch
from mpidl.launch.supervisor.loop import collect_signals, shell_status, supervise
from mpidl.launch.supervisor.nodes import NodeLaunchers, NodeRendezvous
from mpidl.launch.supervisor.rule import AttemptHistory, AttemptResult

# Open MPI must accept what torchrun accepts, and leave the messages to the ranks.
OPEN_MPI = {
    "OMPI_ALLOW_RUN_AS_ROOT": "1",
    "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
    "OMPI_MCA_rmaps_base_oversubscribe": "1",
    "PRTE_MCA_rmaps_default_mapping_policy": ":oversubscribe",
    "OMPI_MCA_orte_execute_quiet": "1",
    "PRTE_MCA_prte_execute_quiet": "1",
    "I_MPI_PIN": "off",
}
POLL_SECONDS = 0.02
DUPLICATE_SECONDS = 0.5  # `timeout` and batch systems may deliver one signal twice
HANDLER_SECONDS = 600.0  # replaces SHUTDOWN_SECONDS for a script that handles the signal
CLEANUP_SECONDS = 5.0  # for the other ranks to exit after a failure, and for mpirun after them


def run_locally(
    settings: ScriptLaunch, rendezvous: NodeRendezvous, shutdown_timeout: float | None
) -> tuple[int, Path]:
    """Run this node's ranks of a script; return the exit status and the run directory.

    Args:
        shutdown_timeout: Seconds from SIGTERM or SIGHUP until the ranks are killed. If it is
            None, the time depends on whether the script handles the signal.
    """
    nodes = NodeLaunchers(settings, rendezvous)
    with collect_signals() as signals:
        job = _LocalJob(nodes, signals, shutdown_timeout)
        result, _ = supervise(job, AttemptHistory(), settings.max_restarts)
    return result.status, nodes.run


def _rank_commands(settings: ScriptLaunch, ranks: range) -> list[list[str]]:
    """Return one mpirun command if MPI can connect the job, and else one command for each rank."""
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ.get('PATH', '')}"
    mpirun = shutil.which("mpirun", path=path) or shutil.which("mpiexec", path=path)
    if mpirun is None or len(ranks) == 1 or len(settings.layout) > 1:
        return [replace(settings, rank=rank).rank_command() for rank in ranks]
    # Open MPI needs the number of slots, which Intel MPI would take for a part of the host's name.
    is_intel = Path(mpirun).resolve().with_name("hydra_bstrap_proxy").exists()
    host = "localhost" if is_intel else f"localhost:{len(ranks)}"
    placement = ["--bind-to", "none", "-host", host, "-n", str(len(ranks))]
    return [[mpirun, *placement, *settings.rank_command()]]


def _spawn(command: list[str], environment: dict[str, str]) -> subprocess.Popen[bytes]:
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, BLOCKED)
    try:
        return subprocess.Popen(
            command, env=environment, stdin=subprocess.DEVNULL, start_new_session=True
        )
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


class _LocalJob:
    """The attempts of `mpidl launch`.

    An attempt is running while `_kill_at` is infinite. A failed rank or a signal starts its
    shutdown, which sets that deadline. A cancellation (`_canceled_by`) also outlasts the attempt.
    """

    def __init__(
        self, nodes: NodeLaunchers, signals: deque[int], shutdown_timeout: float | None
    ) -> None:
        self._nodes = nodes
        self._signals = signals
        self._shutdown_timeout = shutdown_timeout
        self._canceled_by = 0  # the signal
        self._canceled_at = math.inf
        self._kill_at = math.inf

    def run_attempt(self, history: AttemptHistory) -> AttemptResult:
        nodes = self._nodes
        settings = nodes.begin_attempt(history.attempts)
        earlier = set(flight.jobs(nodes.run))
        before = CheckpointTracker(nodes.run).latest.progress
        status = self._run_ranks(settings)
        status, is_canceled = nodes.end_attempt(status, self._is_canceled)
        jobs = set(flight.jobs(nodes.run)) - earlier
        if not status:
            return AttemptResult("finished")
        if is_canceled or (not jobs and len(settings.layout) == 1):  # the launch itself is invalid
            return AttemptResult("canceled", status)
        if status == STOPPED:
            return AttemptResult("stopped", status)
        result = AttemptResult("killed", status, f"a rank was lost (exit status {status})")
        if not jobs:
            return result
        ending = read_job_ending(max(jobs))
        if ending is not None and ending.is_final:
            return replace(result, is_final=True)
        if ending is not None and ending.is_outage:  # the launchers of all nodes pause
            result = replace(result, is_outage=True)
        if nodes.node_rank:
            return result
        if ending is None and (flights := flight.read_all(max(jobs))):
            logger.error(f"{diagnose(flights).sentence} (exit status {status})")
        elif ending is not None and ending.status != LOST:
            result = replace(result, outcome="exception", cause=ending.text.partition("\n")[0])
        tracker = CheckpointTracker(nodes.run)
        tracker.catch_up()
        may_be_checkpoint = ending is None or not is_access_failure(ending.errno)
        return replace(
            result,
            has_progressed=tracker.latest.progress != before,
            can_fall_back=may_be_checkpoint
            and PLACEHOLDER in settings.restart_args
            and tracker.has_previous(),
        )

    def fall_back(self) -> None:
        CheckpointTracker(self._nodes.run).reject_newest()

    def pause(self, seconds: float) -> AttemptResult | None:
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            if self._is_canceled():
                return AttemptResult("canceled", 1)
            time.sleep(POLL_SECONDS)
        return None

    def _is_canceled(self) -> bool:
        return bool(self._canceled_by or set(self._signals) - {signal.SIGUSR1})

    def _run_ranks(self, settings: ScriptLaunch) -> int:
        """Start this node's ranks, and return the first nonzero exit status, or 0."""
        # On several nodes, srun's variables let `mpidl.init` notice that MPI connects nothing.
        step = ("SLURM_STEP_NUM_TASKS", "SLURM_STEP_TASKS") if len(settings.layout) == 1 else ()
        self._kill_at = math.inf
        with closing(Lifelines()) as ranks:
            settings = replace(settings, lifeline=ranks.address)
            commands = _rank_commands(settings, self._nodes.ranks)
            processes = [_spawn(command, OPEN_MPI | outside_job(*step)) for command in commands]
            status = self._wait(processes, ranks)
            if not status:
                ranks.release()
        for process in processes:
            with suppress(subprocess.TimeoutExpired):  # mpirun removes its shared memory
                process.wait(CLEANUP_SECONDS)
            process.kill()
            process.wait()
        return status

    def _wait(self, processes: list[subprocess.Popen[bytes]], ranks: Lifelines) -> int:
        status = 0
        while time.monotonic() < self._kill_at:
            ranks.accept(POLL_SECONDS)
            while self._signals:
                self._forward(self._signals.popleft(), ranks)
            codes = [process.poll() for process in processes]
            failure = shell_status(next(filter(None, codes), 0))
            if not status and (status := failure or self._nodes.poll_failure()):
                self._nodes.report_failure(status, is_canceled=self._is_canceled())
                if None in codes:
                    wait_for_saves(self._nodes.run, self._is_canceled)
                ranks.send(signal.SIGTERM)
                if status == STOPPED or self._is_canceled():  # other ranks may still save
                    self._kill_after(self._choose_timeout(is_handled=False))
                else:
                    self._kill_after(CLEANUP_SECONDS)
            if None not in codes:
                return status
        if not status:
            logger.notice(f"killing the ranks after {signal.Signals(self._canceled_by).name}")
        ranks.send(signal.SIGKILL)
        return status or 128 + self._canceled_by

    def _choose_timeout(self, *, is_handled: bool) -> float:
        if self._shutdown_timeout is not None:
            return self._shutdown_timeout
        if is_handled:
            return HANDLER_SECONDS
        return SHUTDOWN_SECONDS

    def _kill_after(self, seconds: float) -> None:
        self._kill_at = min(self._kill_at, time.monotonic() + seconds)

    def _forward(self, number: int, ranks: Lifelines) -> None:
        if number == signal.SIGUSR1:
            ranks.send(number)
        elif time.monotonic() > self._canceled_at + DUPLICATE_SECONDS:
            self._kill_after(0)
        elif not self._canceled_by:
            self._canceled_by = number
            self._canceled_at = time.monotonic()
            is_handled = ranks.has_handler(number)
            ranks.send(number)
            if ranks.count < len(self._nodes.ranks):  # the script has not begun
                self._kill_after(0)
            elif number == signal.SIGINT:
                logger.notice("waiting for the script to stop; press Ctrl-C again to kill it")
            else:
                self._kill_after(self._choose_timeout(is_handled=is_handled))
