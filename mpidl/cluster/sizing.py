"""Options of `mpidl submit`: hyperparameter sweeps, and default resources for a job."""

from __future__ import annotations

import itertools
import math
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from msgspec.structs import asdict

from mpidl.base.durations import HOUR
from mpidl.base.extras import advise_gpu_install, find_torch_vendor
from mpidl.base.files import read_toml, write_value
from mpidl.base.log import logger
from mpidl.cluster.profile import ClusterProfile
from mpidl.cluster.records import job_name
from mpidl.cluster.schedulers import JobRequest
from mpidl.cluster.schedulers.base import Partition
from mpidl.config import Config
from mpidl.errors import ConfigError
from mpidl.models.custom import OwnModel
from mpidl.options import full_names

MAX_TASKS = 10_000  # tasks: more than batch systems take
Settings = dict[str, Any]  # by full name: "optim.lr"


def load_sweep(path: Path) -> list[Settings]:
    """Load a sweep and return the settings of each task.

    The file contains either lists of values, which form a grid, or one `[[task]]` table per task.

    Raises:
        ConfigError: The file cannot be read or has neither form.
    """
    return read_sweep(read_toml(path), str(path))


def read_sweep(tree: Mapping[str, Any], where: str) -> list[Settings]:
    """Return the settings of each task of a parsed sweep file; see `load_sweep`."""
    listed = tree.get("task")
    if isinstance(listed, list) and listed and all(isinstance(task, Mapping) for task in listed):
        if len(tree) > 1:
            raise _sweep_error("has both [[task]] and lists of values", where)
        tasks = [dict(full_names(task)) for task in listed]
    else:
        lists = dict(full_names(tree))
        for name, values in lists.items():
            if not isinstance(values, list) or not values:
                raise _sweep_error(f"{name} is {values!r}, but must be a list of values", where)
        if not lists:
            raise _sweep_error("the sweep file is empty", where)
        if math.prod(map(len, lists.values())) > MAX_TASKS:
            raise _sweep_error(f"has more than {MAX_TASKS:,} combinations", where)
        tasks = [dict(zip(lists, task, strict=True)) for task in itertools.product(*lists.values())]
    if len(tasks) > MAX_TASKS:
        raise _sweep_error(f"has more than {MAX_TASKS:,} tasks", where)
    return tasks


def overrides(settings: Settings) -> list[str]:
    """Format settings as "key=value" strings for `--set`."""
    return [f"{name}={write_value(value)}" for name, value in settings.items()]


def _sweep_error(what: str, where: str) -> ConfigError:
    remedy = "write lists, as optim.lr = [0.1, 0.2], or a table [[task]] for each task"
    return ConfigError(what, file=where, remedy=remedy)


CPU_BACKENDS = frozenset({"numpy", "torch-cpu"})
RANK_CORES = 4  # cores of a rank on nodes without GPUs
SAMPLES_A_RANK = 8  # minimum per step; with fewer, communication dominates


@dataclass(frozen=True)
class JobOptions:
    """The user's options for `mpidl submit`. Zero or empty values select a default.

    Attributes:
        config: Path of the configuration or Python script.
        overrides: Settings that override the configuration, as "key=value".
        sweep: Settings of each task of a job array.
        ranks: Ranks per node.
        cores: Cores per rank.
        gpus: GPUs per node; None for all that the run can use.
        seconds: Time limit.
        partition: Partition or queue.
        account: Account to charge.
        chain: Number of dependent jobs to submit instead of one job that requeues itself.
        after: ID of a job that must end first.
        simulate: Faults to inject, as in `mpidl train --simulate`, or None.
        arguments: Arguments of the Python script.
        reads_data: Whether the checks may open the datasets.
        notice: Seconds from the warning signal to the time limit.
        has_software: Whether this process has the job's packages and sees its files. If not, as
            outside its image, the checks import and open nothing.
        given: See `JobRequest`.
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
    notice: int = 0
    has_software: bool = True
    given: Sequence[str] = ()


@dataclass(frozen=True)
class JobWorkload:
    """Properties of a run that affect resource sizing. Python scripts use the defaults.

    Attributes:
        backend: `backend.name` of a run; empty: unknown.
        batch: Global batch size; 0 if unknown.
        survives: Whether fault tolerance is enabled.
        spares: Number of spare ranks.
        is_module: Whether PyTorch computes the model; None if only building it can tell.
        has_front_end: Whether rank 0 only handles the clients of a server.
    """

    backend: str = ""
    batch: int = 0
    survives: bool = False
    spares: int = 0
    is_module: bool | None = False
    has_front_end: bool = False

    @classmethod
    def of(cls, config: Config) -> JobWorkload:
        fault, model = config.fault, config.model
        is_module: bool | None = False
        if isinstance(model.chosen, OwnModel):
            is_module = model.chosen.runs_in_pytorch(asdict(model.options))
        batch, survives = config.train.global_batch, fault.mode != "off"
        return cls(config.backend.name, batch, survives, fault.spares, is_module)

    def can_use(self, vendor: str) -> bool:
        """Return whether the model can run on GPUs of `vendor`; "" is NVIDIA, or unknown."""
        return not vendor or self.is_module is not False

    def find_missing_package(self, vendor: str) -> str:
        """Return what this environment lacks to run the model on GPUs of `vendor`, or ""."""
        built_for = find_torch_vendor()
        if self.is_module is not False and built_for and vendor in ("", built_for):
            return ""
        if not (self.is_module or vendor) and has_cupy():
            return ""
        if self.is_module is False:
            return f"CuPy is not installed here ({advise_gpu_install()})"
        gpus = f"{vendor} GPUs" if vendor else "GPUs"
        return f"the PyTorch that is installed here is not built for {gpus} (https://pytorch.org)"


def has_cupy() -> bool:
    """Return whether CuPy is installed, without its slow import."""
    return "cupy" in sys.modules or find_spec("cupy") is not None


def wanted_gpus(wish: JobOptions, limits: Partition, work: JobWorkload) -> int | None:
    """Return the number of GPUs per node to request, or None for all."""
    if wish.gpus is not None:
        return wish.gpus
    if wish.has_software:
        has_packages = not work.find_missing_package(limits.gpu_vendor)
    else:  # a center's image has PyTorch for its GPUs, but rarely CuPy
        has_packages = work.is_module is not False
    is_usable = work.can_use(limits.gpu_vendor) and has_packages
    unused = work.backend in CPU_BACKENDS or (work.backend == "auto" and not is_usable)
    return 0 if unused else None


def choose_nodes(wish: JobOptions, limits: Partition, work: JobWorkload) -> Partition:
    """Return a partition's limits for the node type that best suits a job."""
    gpus = wanted_gpus(wish, limits, work)
    if limits.gpus and gpus == 0 and wish.gpus is None and work.backend == "auto":
        reason = f"only PyTorch modules run on {limits.gpu_vendor} GPUs"
        if work.can_use(limits.gpu_vendor) and not wish.has_software:
            reason = "the image may lack CuPy; give --gpus-per-node if it has it"
        elif work.can_use(limits.gpu_vendor):
            missing = work.find_missing_package(limits.gpu_vendor)
            reason = f"{missing}; give --gpus-per-node if cluster.setup provides it"
        logger.info(f"the job asks for no GPUs, since {reason}")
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
    """Return the resource request for a job on partition `name` (empty for the default)."""
    wanted = wanted_gpus(wish, limits, work)
    gpus = limits.gpus if wanted is None else wanted
    most = max(1, work.batch // SAMPLES_A_RANK // wish.nodes) if work.batch else limits.cores or 1
    physical = limits.cores // limits.threads
    usual = _ranks(physical, gpus, most)
    if work.has_front_end and wish.nodes == 1 and 1 < gpus < physical:
        usual += 1  # rank 0 runs no model, and would leave a GPU idle
    ranks = wish.ranks or profile.cluster.ranks_per_node or usual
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
        gpu_vendor=limits.gpu_vendor,
    )


def _ranks(cores: int, gpus: int, most: int) -> int:
    """Return the default number of ranks per node.

    With GPUs, there is one rank per GPU. Otherwise there is one rank per `RANK_CORES` cores,
    limited to `most` ranks and rounded down to a power of two.
    """
    if gpus:
        return gpus
    wanted = min(max(1, cores // RANK_CORES), most)
    return 1 << wanted.bit_length() - 1
