"""Runs work of all ranks again with those that are left, each time that some are lost.

The ranks that are left agree on how the work has ended (MPIX_Comm_agree), make a new communicator
(MPIX_Comm_shrink; Bland et al., 2013), and begin anew in the same processes.
"""

from __future__ import annotations

import time
from typing import Any, Protocol, TypeVar

import numpy as np

from mpidl.comm import mpi
from mpidl.comm.context import Context
from mpidl.comm.monitoring import losses
from mpidl.errors import PlatformError
from mpidl.fault.monitor import Monitor
from mpidl.fault.pool import LostRanks, Pool
from mpidl.fault.section import FaultConfig

T_co = TypeVar("T_co", covariant=True)
T = TypeVar("T")
DONE, LOST, FAILED = 0b11, 0b10, 0b01  # the ranks agree on the bits that all of them have
PATIENCE = 1.0  # seconds that the news of a loss may take, after an error that it may have caused
NAP = 2e-3  # seconds between two looks at an agreement


class SurvivableWork(Protocol[T_co]):
    """What the ranks of a job do together, and go on with when some of them are lost."""

    def fits(self, ranks: int) -> int:
        """How many of so many ranks can do it, the others waiting as spares; 0: none."""

    def patience(self) -> float:
        """Seconds that ranks may need until they notice that others were lost."""

    def rescue(self, everyone: Context, training: list[int]) -> None:
        """After a loss, before `train`: save what those have that will not go on. Collective.

        Args:
            everyone: All ranks that are left, with the spares.
            training: Those of them that continue to train, in their new order.
        """

    def train(self, context: Context, loss: LostRanks | None) -> T_co:
        """Begin, or go on after a loss. Collective among those who train."""

    def wait(self) -> None:
        """Called once on a spare: to be ready soon when it is needed."""


def check_reported(config: FaultConfig, context: Context) -> None:
    """Refuse to promise what this job cannot do.

    Raises:
        PlatformError: MPI does not report lost ranks, or not to threads.
    """
    if not losses.reported() or not context.threads_allowed:
        raise PlatformError(
            f'fault.mode is "{config.mode}", but MPI ends this job when a rank is lost',
            setting="fault.mode",
            remedy="start it with mpirun --with-ft ulfm (Open MPI 5), or set fault.mode = "
            '"off": the job can then be resumed',
            agreed=True,
        )


def survive(context: Context, config: FaultConfig, work: SurvivableWork[T]) -> T | None:
    """Do `work`, and go on with it with the ranks that are left whenever some are lost.

    Args:
        context: All ranks of the job. Collective.
        config: Section `fault`: number of spares, and of ranks that must be left.

    Returns:
        What `work.train` returned; None on a rank that was a spare at the end.

    Raises:
        PlatformError: Too few ranks are left; on all of them.
        MpidlError: What `work` has raised on all ranks.
    """
    pool = Pool(context, config, work.fits, work.patience)
    losses.end_ranks = pool.end_ranks
    ready = False  # this rank has trained, or has got ready to
    while True:
        result: T | None = None
        error: Exception | None = None
        own = DONE
        with Monitor(pool) as monitor:
            try:
                loss = pool.assign()
                if loss is not None:
                    work.rescue(pool.everyone, pool.training)
                training = pool.connect(loss)
                if training is not None:
                    ready = True
                    result = work.train(training, loss)
                elif not ready:
                    ready = True
                    work.wait()
            except Exception as raised:
                error, agreed = raised, getattr(raised, "agreed", False)
                own = FAILED if agreed else LOST
                if monitor.confirms(raised, 0.0 if agreed else PATIENCE):
                    own = LOST
                elif not agreed:
                    raise  # of this rank alone: it ends the job
            if own == LOST:
                pool.since = time.monotonic()
            monitor.arrived.set()
            verdict = agree(pool.comm, own)
        if verdict == DONE:
            return result
        if not verdict & LOST:
            if error is None:
                return None  # a spare, whose job has failed
            raise error
        pool.shrink()


def agree(comm: Any, own: int) -> int:
    """How the work has ended on all ranks that are left. Collective.

    Args:
        comm: Communicator of all ranks, with those that were lost.
        own: How the work has ended on this rank: `DONE`, `LOST` or `FAILED`.

    Returns:
        The bits that all of them have.
    """
    flag = np.array([own], np.int32)
    MPI = mpi.load()
    comm.Ack_failed()
    request = comm.Iagree(flag)
    while True:
        try:
            if request.Test():
                return int(flag[0])
        except MPI.Exception:  # more were lost meanwhile; the ranks agree nevertheless
            return int(flag[0])
        time.sleep(NAP)
