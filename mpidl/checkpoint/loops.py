"""The steps of saving and resuming that fleet loops and PyTorch loops have in common."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from mpidl.base.files.outages import retrying
from mpidl.base.log import logger, route_messages
from mpidl.checkpoint.file.loader import Streamed, load_newest, load_snapshot
from mpidl.checkpoint.retention import list_checkpoints, retain, set_aside_later
from mpidl.checkpoint.snapshot.pieces import Snapshot
from mpidl.comm.context import Context
from mpidl.data.admission import DataAccess
from mpidl.storage import current_operation

Digests = dict[str, list[bytes]]  # of the byte arrays of each named value


class RankDigests(NamedTuple):
    """The checksums of the values of a loop.

    Attributes:
        local: The checksums on this rank.
        first: The checksums on rank 0.
        differing: The sorted names of the values that are not equal on all ranks.
    """

    local: Digests
    first: Digests
    differing: list[str]


def compare_ranks(
    values: Mapping[str, Sequence[Any]],
    context: Context,
    checksum: Callable[[Any], bytes] = lambda part: hashlib.sha256(part).digest(),
) -> RankDigests:
    """Find the encoded values that all ranks share, which are stored only once. Collective."""
    local = {name: list(map(checksum, parts)) for name, parts in values.items()}
    first = context.bcast_object(local, Digests)
    differing = [name for name in first | local if first.get(name) != local.get(name)]
    by_rank = context.allgather_object(differing, list[str])
    return RankDigests(local, first, sorted(set().union(*by_rank)))


def prune_loop_folder(path: Path, step: int, keep: int) -> None:
    """Set aside the checkpoints of an abandoned run after `step`, then keep the newest ones.

    Args:
        path: The checkpoint that has just been written.
        keep: Number of files to keep; 0 keeps all.
    """
    from mpidl.launch.identity import record_checkpoint

    with route_messages(logger.notice):
        set_aside_later(path.parent, path, step)
    if keep:
        retain(path, keep=keep)
    record_checkpoint(path, step)


@retrying
def can_restore(folder: Path) -> bool:
    """Return whether a loop's folder has a checkpoint. Log a warning if it no longer has one."""
    from mpidl.launch.identity import NAME

    if folder.is_dir() and list_checkpoints(folder):
        return True
    if (folder / NAME).exists():  # see `record_checkpoint`
        logger.warning(f"the checkpoints in {folder} are gone, so the loop starts over")
    return False


@retrying
def keep_unrestored(folder: Path, step: int) -> None:
    """Rename the checkpoints that a loop would overwrite by saving `step` without a restore."""
    with route_messages(logger.notice):
        set_aside_later(folder, folder, step - 1)


def check_folder_identity(
    folder: Path, context: Context, *, will_train: bool, accepts: bool = False
) -> None:
    """Compare this program with the one that has written to a folder. Collective.

    Args:
        accepts: Whether the program may have other arguments.

    Raises:
        ConfigError: The program will train, and the folder belongs to another task of a sweep, or
            to a command with other arguments.
    """
    from mpidl.launch.identity import check_identity

    context.on_root(
        lambda: check_identity(folder, will_train=will_train, accepts=accepts), f"reading {folder}"
    )


def require_permission(action: str, context: Context) -> None:
    """Raise on all ranks unless the access policy allows "train" or "resume". Collective."""
    context.on_root(lambda: current_operation().require(action), "asking the policy")


def load_for_loop(
    source: Path,
    context: Context,
    *,
    is_file: bool,
    streamed: Streamed = False,
    complete: Callable[[Path, Snapshot], None] = lambda path, snapshot: None,
) -> tuple[Path, Snapshot]:
    """Load a checkpoint file, or the newest intact one of a directory. Collective.

    Args:
        complete: Loads the files that belong to a checkpoint; see `load_newest`.
    """
    require_permission("resume", context)
    verify = DataAccess.of_site().file
    with route_messages(logger.notice if context.is_root else None):
        if is_file:
            loaded = source, load_snapshot(source, context, verify)
            complete(*loaded)
        else:
            check_folder_identity(source, context, will_train=False)
            loaded = load_newest(source, context, verify, streamed=streamed, complete=complete)
    context.on_root(
        lambda: current_operation().record("checkpoint.loaded", loaded[0]), "writing the audit log"
    )
    return loaded
