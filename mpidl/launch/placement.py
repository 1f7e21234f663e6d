"""Gives a rank the environment that torchrun gives its workers."""

from __future__ import annotations

import os
import shlex
import socket
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from mpidl.base.environment import BIND, SAVED
from mpidl.base.files.decoding import decode_json
from mpidl.base.files.masking import hide_secrets
from mpidl.base.log import logger
from mpidl.base.patches.imports import after_import
from mpidl.base.patches.store import keep_store_local
from mpidl.comm import binding, launcher
from mpidl.comm.fault.flight import NodeSlot
from mpidl.comm.nodes import software
from mpidl.errors import (
    UNDECODABLE,
    ConfigError,
    MpidlError,
    PlatformError,
    find_errno,
    outage_code,
)
from mpidl.launch.checkpoints import CheckpointTracker, fill_arguments
from mpidl.launch.encryption import apply_encryption, plan_encryption
from mpidl.launch.files.runs import lock_checkpoints
from mpidl.launch.identity import Sources, find_script_code
from mpidl.launch.meeting import meet, name_job
from mpidl.launch.observer import begin_job, count_jobs
from mpidl.launch.originals import pin_code
from mpidl.launch.settings import RUNS, ScriptLaunch
from mpidl.launch.supervisor.notes import JobNotes, note_outage
from mpidl.launch.supervisor.request import SupervisedRank


class JobPlan(msgspec.Struct, frozen=True):
    """What rank 0 decides for all ranks.

    Attributes:
        nodes: The index of each rank's node.
        job: The folder for the flight records.
        step: Number of steps that the job starts from.
        restarts: Number of earlier jobs of the run.
        arguments: Further arguments of the script, for a restart.
        has_failed: Whether rank 0 has reported an error instead.
        variables: Rank 0's job-wide variables.
        code: On several nodes, the paths of the script and of the user's files that it imports.
        software: On several nodes, rank 0's versions and its checksums of `code`.
        is_encrypted: Whether the script's process groups use the encrypted backend.
        originals: What to run instead of the files that were edited after the job's submission.
    """

    nodes: tuple[int, ...] = ()
    address: str = ""
    port: int = 0
    job: str = ""
    step: int = 0
    restarts: int = 0
    arguments: tuple[str, ...] = ()
    has_failed: bool = False
    variables: dict[str, bytes] = {}
    code: tuple[str, ...] = ()
    software: dict[str, str] = {}
    is_encrypted: bool = False
    originals: Sources = {}

    @classmethod
    def decode(cls, answer: bytes) -> JobPlan:
        """Return the plan in rank 0's answer, or raise PlatformError."""
        try:
            return decode_json(answer, cls)
        except UNDECODABLE as error:
            raise PlatformError(
                f"node {socket.gethostname()} cannot read the start-up data of rank 0: {error}",
                remedy="use the same version of mpidl on all nodes",
            ) from error

    def slot(self, rank: int) -> NodeSlot:
        """Return the node of a rank, and the rank's place on it."""
        node = self.nodes[rank]
        return NodeSlot(node, self.nodes[:rank].count(node), self.nodes.count(node))


def place_rank(settings: ScriptLaunch) -> tuple[int, JobPlan]:
    """Meet the other ranks and set torchrun's variables. Return the rank and the job's plan."""
    size = sum(settings.layout) or _world_size()
    rank = settings.rank
    if rank is None:
        rank = launcher.rank() if size > 1 else 0
    if settings.notes:
        os.environ[SAVED.name] = f"{settings.notes}.saved"
    name = settings.job_name or name_job(repr(_without_address(settings)))
    supervised = SupervisedRank.find(JobNotes(settings.notes), "launch")
    if supervised is not None:
        supervised.watch_warning()
    parent = Path(settings.run_dir or RUNS).absolute()
    decide = partial(_decide, settings, supervised)
    answer = meet(parent, name, rank, size, decide, partial(_agree_with_root, rank))
    plan = JobPlan.decode(answer)
    if plan.has_failed:
        return rank, plan
    apply_encryption(plan.nodes, is_planned=plan.is_encrypted)
    _export(settings, rank, plan)
    if not any(plan.nodes):
        after_import("torch", partial(keep_store_local, size))
    if not settings.layout:
        _export_slurm(settings, rank, plan)
    if not settings.is_plain_job:  # another number of threads would change its results
        _share_cores(plan.slot(rank).total, is_job=bool(settings.notes))
    return rank, plan


def _without_address(settings: ScriptLaunch) -> ScriptLaunch:
    """Return the settings without those that may differ between nodes."""
    return msgspec.structs.replace(settings, master_addr="", is_standalone=False)


def _agree_with_root(rank: int, answer: bytes) -> None:
    """Adopt rank 0's variables; on the first rank of each other node, compare the software."""
    plan = JobPlan.decode(answer)
    software.adopt_job_variables(plan.variables)
    if plan.software and plan.slot(rank).node and not plan.slot(rank).number:
        for name, actual in _describe_node(plan.code).items():
            if actual != plan.software[name]:
                raise software.explain_difference(name, plan.software[name], actual)


def _describe_node(code: Sequence[str]) -> dict[str, str]:
    return software.describe_software({path: Path(path) for path in code})


def _world_size() -> int:
    if launcher.size() > 1 or "PALS_RANKID" not in os.environ:
        return launcher.size()
    if size := launcher.read_count(["PMI_SIZE", "WORLD_SIZE"], 0):
        return size
    remedy = "export WORLD_SIZE with the number of ranks"
    raise ConfigError("PALS does not publish the size of the job", remedy=remedy, agreed=True)


def _decide(
    settings: ScriptLaunch, supervised: SupervisedRank | None, hosts: Sequence[str]
) -> bytes:
    try:
        if supervised is not None:
            supervised.check_job(len(hosts), len(set(hosts)))
        return msgspec.json.encode(_plan_job(settings, hosts))
    except MpidlError as error:
        logger.error(str(error))
        JobNotes(settings.notes).write_ending(1, str(error), find_errno(error))
        if outage_code(error):
            note_outage(error)
        return msgspec.json.encode(JobPlan(has_failed=True))


def _plan_job(settings: ScriptLaunch, hosts: Sequence[str]) -> JobPlan:
    counts = Counter(hosts)
    if settings.layout:
        nodes = tuple(node for node, count in enumerate(settings.layout) for _ in range(count))
    else:
        _check_layout(settings, list(counts.values()))
        nodes = tuple(map({host: node for node, host in enumerate(counts)}.__getitem__, hosts))
    is_encrypted = plan_encryption(settings, nodes)
    run = settings.create_run_dir()
    restarts = count_jobs(run)  # rejects a newer format before anything is written
    lock_checkpoints(settings, run)
    checkpoints = CheckpointTracker(run)
    code = find_script_code(settings.script, is_module=settings.is_module)
    command, originals = pin_code(settings, code, run)
    checkpoints.prepare_job(settings, command)
    latest = checkpoints.latest.path
    is_resumable = latest or (restarts and not settings.checkpoints)
    more = fill_arguments(settings.restart_args, latest) if is_resumable else []
    script = {"name": settings.script, "arguments": hide_secrets([*settings.arguments, *more])}
    job, step = begin_job(run, script)
    resumed = f"; restart {restarts}" * bool(
        restarts
    ) + f" with {shlex.join(hide_secrets(more))}" * bool(more)
    logger.notice(f"run directory {os.path.relpath(run)}{resumed}")
    address = settings.master_addr
    port = settings.master_port
    if not settings.is_standalone:
        address = address or os.environ.get("MASTER_ADDR", "")
        port = port or launcher.read_count(["MASTER_PORT"], 0)
    address = address or (hosts[0] if len(counts) > 1 else "127.0.0.1")
    port = port or _reserve_port()
    return JobPlan(
        *(nodes, address, port, str(job), step, restarts, tuple(more)),
        variables=software.read_job_variables(),
        code=code if len(counts) > 1 else (),
        software=_describe_node(code) if len(counts) > 1 else {},
        is_encrypted=is_encrypted,
        originals=originals,
    )


def _check_layout(settings: ScriptLaunch, counts: Sequence[int]) -> None:
    """Compare --nnodes and --nproc-per-node with the number of ranks on each node."""
    nodes, each = settings.nodes or len(counts), settings.per_node or max(counts)
    if nodes != len(counts) or (settings.per_node and set(counts) != {each}):
        raise ConfigError(
            f"expected {nodes} node(s) with {each} rank(s) each, but {sum(counts)} rank(s) were "
            f"started on {len(counts)} node(s)",
            option="--nnodes" if nodes != len(counts) else "--nproc-per-node",
            remedy="start mpidl launch once per node, or once per rank: request "
            f"--nodes {nodes} with --ntasks-per-node 1 or --ntasks-per-node {each}",
        )


def _reserve_port() -> int:
    """Return a free port, and keep the system from assigning it elsewhere until this process ends.

    The socket stays bound but never listens, so the script's own server can bind the same port.
    """
    with socket.socket() as reservation:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("", 0))
        port: int = reservation.getsockname()[1]
        reservation.detach()
    return port


def _export(settings: ScriptLaunch, rank: int, plan: JobPlan) -> None:
    slot, size = plan.slot(rank), len(plan.nodes)
    variables = {
        "RANK": rank,
        "WORLD_SIZE": size,
        "LOCAL_RANK": slot.number,
        "LOCAL_WORLD_SIZE": slot.total,
        "GROUP_RANK": slot.node,
        "GROUP_WORLD_SIZE": max(plan.nodes) + 1,
        "ROLE_RANK": rank,
        "ROLE_WORLD_SIZE": size,
        "ROLE_NAME": settings.role,
        "MASTER_ADDR": plan.address,
        "MASTER_PORT": plan.port,
        "TORCHELASTIC_RESTART_COUNT": plan.restarts,
        "TORCHELASTIC_MAX_RESTARTS": settings.max_restarts,
        # Lightning and PyTorch recognize torchrun by this variable.
        "TORCHELASTIC_RUN_ID": settings.run_id or Path(plan.job).parents[1].name,
        "TORCHELASTIC_USE_AGENT_STORE": False,  # rank 0 hosts the store
    }
    # In a plain job Lightning keeps its own detection, with which it starts ranks and requeues.
    if settings.is_plain_job:
        del variables["TORCHELASTIC_RUN_ID"]
    os.environ |= {name: str(value) for name, value in variables.items()}
    os.environ.setdefault("TORCH_NCCL_ASYNC_ERROR_HANDLING", "1")


def _export_slurm(settings: ScriptLaunch, rank: int, plan: JobPlan) -> None:
    """Give a rank in a SLURM job what a task of srun has. Under mpirun it has its node's values."""
    if "SLURM_JOB_ID" not in os.environ:
        return
    slot = plan.slot(rank)
    if {"OMPI_COMM_WORLD_SIZE", "MPI_LOCALNRANKS"} & os.environ.keys():
        variables = {
            "SLURM_PROCID": rank,
            "SLURM_LOCALID": slot.number,
            "SLURM_NODEID": slot.node,
            "SLURM_NTASKS": len(plan.nodes),
            "SLURM_NPROCS": len(plan.nodes),
            "SLURM_NTASKS_PER_NODE": slot.total,
            "SLURM_NNODES": max(plan.nodes) + 1,
        }
        os.environ |= {name: str(value) for name, value in variables.items()}
    # Lightning saves and requeues only if it detects SLURM instead of torchrun. Its support for
    # SLURM requires the tasks per node, and is off in interactive jobs.
    is_batch = os.environ.get("SLURM_JOB_NAME") not in ("bash", "interactive")
    is_supported = is_batch and os.environ.get("SLURM_NTASKS_PER_NODE") == str(slot.total)
    if is_supported and not (settings.checkpoints or settings.restart_args):
        for package in ("lightning.pytorch", "pytorch_lightning"):
            after_import(package, _hide_torchrun)


def _hide_torchrun(package: object) -> None:
    os.environ.pop("TORCHELASTIC_RUN_ID", None)


def _share_cores(local_size: int, *, is_job: bool) -> None:
    """Set the default thread count: 1 as under torchrun, or the rank's cores in a submitted job."""
    threads = 1
    if is_job:
        cores = binding.allowed_cores()
        share = cores[: binding.allotted_cores(local_size, len(cores))]
        threads = binding.choose_threads(share, len(share))
    elif "OMPI_COMM_WORLD_SIZE" in os.environ and BIND.value != "none":
        _undo_default_binding()
    if local_size > 1:
        os.environ.setdefault("OMP_NUM_THREADS", str(threads))


def _undo_default_binding() -> None:
    """Release a rank that Open MPI has bound to one core by default, as it does for 1 or 2 ranks.

    DataLoader workers would share that core.
    """
    with suppress(OSError, AttributeError):  # not Linux
        parent = os.getppid()
        asked = Path(f"/proc/{parent}/cmdline").read_bytes().partition(b"\0launch\0")[0].lower()
        is_explicit = any(word in asked for word in (b"bind", b"pe=", b"rankfile", b"cpu-"))
        if launcher.size() <= 2 and not is_explicit:
            os.sched_setaffinity(0, os.sched_getaffinity(parent))
