"""Gives a script's process groups the encrypted backend, or stops the job before it sends data."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from functools import wraps
from importlib import import_module
from inspect import signature
from typing import TYPE_CHECKING, Any, NoReturn

import mpidl_autoload
from mpidl.base.environment import CHANNEL, SECURITY
from mpidl.base.log import logger
from mpidl.base.patches.imports import after_import
from mpidl.base.patches.replace import INIT_RPC, MESH_INIT, NEW_GROUP
from mpidl.comm.nodes.encryption import has_traffic, requested_scope
from mpidl.errors import SecurityError
from mpidl.launch.settings import ScriptLaunch
from mpidl_autoload import BACKEND, ENCRYPTED_RANK

if TYPE_CHECKING:
    from types import ModuleType

PER_RANK = "start mpidl launch once per rank, with mpirun, srun or mpidl submit"


def needs_encryption(nodes: Sequence[int]) -> bool:
    """Return whether this process must encrypt a job's messages; `nodes` has each rank's node."""
    return has_traffic(requested_scope(), len(nodes), max(nodes) + 1)


def plan_encryption(settings: ScriptLaunch, nodes: Sequence[int]) -> bool:
    """Return on rank 0 whether the job's messages are encrypted, and log it.

    Raises:
        SecurityError: They must be, but cannot.
    """
    if not needs_encryption(nodes):
        return False
    if not settings.is_python:
        _reject("the program is not Python", "launch the Python script that it runs")
    if settings.rank is not None:
        _reject("MPI does not connect ranks of several launchers, or without mpirun", PER_RANK)
    logger.notice(
        f'messages are encrypted: torch.distributed uses the backend "{BACKEND}" in place of gloo '
        "and NCCL. What the script sends through other libraries, such as mpi4py, is not covered"
    )
    return True


def apply_encryption(nodes: Sequence[int], *, is_planned: bool) -> None:
    """Prepare this rank for rank 0's decision. Raises SecurityError if its own is stricter."""
    if not is_planned and needs_encryption(nodes):
        remedy = "give all ranks the same environment (Open MPI: mpirun -x; SLURM: --export)"
        _reject("rank 0 does not have that setting", remedy)
    if is_planned:
        after_import("torch", _patch_torch)
    if is_planned or requested_scope() == "all":  # a single rank may start further processes
        os.environ[ENCRYPTED_RANK] = str(os.getpid() if is_planned else 0)


def _patch_torch(torch: ModuleType) -> None:
    if not torch.distributed.is_available():
        return
    mpidl_autoload.register()
    MESH_INIT.replace_permanently(torch.distributed.init_process_group)
    NEW_GROUP.replace_permanently(_with_default_backend(NEW_GROUP.current()))
    after_import("torch.distributed.rpc", _disable_rpc)


def _disable_rpc(rpc: ModuleType) -> None:
    def init_rpc(*args: object, **options: object) -> None:
        _reject("torch.distributed.rpc has its own connections", "use send, recv and collectives")

    if rpc.is_available():
        INIT_RPC.replace_permanently(init_rpc)


def _with_default_backend(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def new_group(*args: Any, **options: Any) -> Any:
        arguments = signature(original).bind(*args, **options).arguments
        if arguments.get("backend") != "fake":
            for name in ("backend", "backend_options", "pg_options", "device_id"):
                arguments.pop(name, None)
        return original(**arguments)

    return new_group


def initialize_encrypted(original: Callable[..., Any], *args: Any, **options: Any) -> None:
    """Implement `init_process_group` for a backend that would send plaintext. Collective."""
    arguments = signature(original).bind(*args, **options).arguments
    size = arguments.get("world_size", -1)
    is_alone = size == 1 or (size == -1 and os.environ.get("WORLD_SIZE") == "1")
    if is_alone or arguments.get("backend") == "fake":
        original(*args, **options)
        return
    if os.environ[ENCRYPTED_RANK] != str(os.getpid()):
        _reject("MPI does not connect the processes that the script starts", PER_RANK)
    kept = {name: arguments[name] for name in arguments.keys() & {"timeout", "world_size", "rank"}}
    import_module("torch.distributed").init_process_group(BACKEND, **kept)


def _reject(reason: str, remedy: str) -> NoReturn:
    source = CHANNEL if CHANNEL.value != CHANNEL.default else SECURITY
    what = f"messages between ranks must be encrypted, but {reason}"
    raise SecurityError(what, where=source.name, setting="security.channel", remedy=remedy)
