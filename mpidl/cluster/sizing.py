"""What a run asks the batch system for, where the user leaves it open."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.util import find_spec

from mpidl.cluster.profile import ClusterProfile
from mpidl.cluster.records import job_name
from mpidl.cluster.schedulers import JobRequest
from mpidl.cluster.schedulers.base import HOUR, Partition
from mpidl.cluster.sweep import Settings
from mpidl.config import Config
from mpidl.extras import pip_install
from mpidl.log import logger

RANK_CORES = 4  # cores of a rank on nodes without GPUs
SAMPLES_A_RANK = 8  # of a step: with fewer, ranks wait for each other more than they compute


@dataclass(frozen=True)
class JobOptions:
    """What a user asks for; 0 and empty: to be chosen.

    Attributes:
        config: Path of the configuration.
        overrides: Settings that win over it, as "key=value".
        sweep: The settings of each task of an array.
        ranks: Ranks on each node.
        cores: Cores of each rank.
        gpus: GPUs of each node; None: all that the run can use.
        seconds: Time limit.
        partition: Partition or queue.
        account: Account that pays for the job.
        chain: Jobs one after the other, in place of one that runs again.
        after: A job that must have ended before.
        simulate: Faults that are to happen, as of `mpidl train --simulate`; None: none.
        arguments: Arguments of a Python script, whose path `config` then is.
        reads_data: Check custom datasets by constructing them and reading two samples.
    """

    config: str
    overrides: Sequence[str] = ()
    sweep: Sequence[Settings] = ()
    nodes: int = 1
    ranks: int = 0
    cores: int = 0
    gpus: int | None = None
    seconds: int = 0
    partition: str = ""
    account: str = ""
    chain: int = 1
    after: str = ""
    simulate: str | None = None
    arguments: Sequence[str] = ()
    reads_data: bool = True


@dataclass(frozen=True)
class JobWorkload:
    """What is known of the work of a job; of a Python script nothing.

    Attributes:
        backend: `backend.name` of a run; empty: unknown.
        batch: Samples of a step; 0: unknown.
        survives: Whether it goes on without lost ranks.
        spares: Ranks that wait to replace lost ones.
    """

    backend: str = ""
    batch: int = 0
    survives: bool = False
    spares: int = 0

    @classmethod
    def of(cls, config: Config) -> JobWorkload:
        """That of a run."""
        fault = config.fault
        return cls(
            config.backend.name, config.train.global_batch, fault.mode != "off", fault.spares
        )


def has_cupy() -> bool:
    """Whether CuPy is installed; it is not imported, which takes seconds."""
    return "cupy" in sys.modules or find_spec("cupy") is not None


def wanted_gpus(wish: JobOptions, work: JobWorkload) -> int | None:
    """GPUs of each node that a job is to have; None: all."""
    if wish.gpus is not None:
        return wish.gpus
    unused = work.backend == "numpy" or (work.backend == "auto" and not has_cupy())
    return 0 if unused else None


def choose_nodes(wish: JobOptions, limits: Partition, work: JobWorkload) -> Partition:
    """The limits of a partition for the kind of its nodes that suits a job."""
    gpus = wanted_gpus(wish, work)
    if limits.gpus and gpus == 0 and wish.gpus is None and work.backend == "auto":
        logger.info(
            "the job asks for no GPUs, since CuPy is not installed here: install it "
            f"({pip_install('cuda12')}), or give --gpus-per-node if jobs have it"
        )
    if not limits.cores and not wish.cores:
        logger.info(
            "it is not known how many cores and GPUs a node has: give --ranks-per-node, "
            "--cores-per-rank and --gpus-per-node, or let 'mpidl doctor --cluster' find out"
        )
    nodes = wish.nodes + (work.spares > 0)
    return limits.suited(nodes, max(1, wish.ranks) * max(1, wish.cores), gpus)


def size_job(
    wish: JobOptions, profile: ClusterProfile, name: str, limits: Partition, work: JobWorkload
) -> JobRequest:
    """What the job asks for.

    Args:
        name: The partition; empty: the default one.
    """
    wanted = wanted_gpus(wish, work)
    gpus = limits.gpus if wanted is None else wanted
    most = max(1, work.batch // SAMPLES_A_RANK // wish.nodes) if work.batch else limits.cores or 1
    physical = limits.cores // limits.threads
    ranks = wish.ranks or profile.cluster.ranks_per_node or _ranks(physical, gpus, most)
    return JobRequest(
        job_name(wish.config),
        nodes=wish.nodes,
        ranks=ranks,
        cores=wish.cores or limits.cores // ranks,
        gpus=gpus,
        threads=limits.threads,
        seconds=wish.seconds or min(HOUR, limits.seconds or HOUR),
        partition=name,
        account=wish.account or profile.cluster.account,
        options=profile.cluster.options,
        array=bool(wish.sweep),
        resubmits=wish.chain == 1,
        survives=work.survives,
        spares=work.spares,
    )


def _ranks(cores: int, gpus: int, most: int) -> int:
    """Ranks of a node: one for each GPU, else a power of two for the cores, at most `most`."""
    if gpus:
        return gpus
    wanted = min(max(1, cores // RANK_CORES), most)
    return 1 << wanted.bit_length() - 1
