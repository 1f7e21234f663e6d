"""Replaces a folder by a finished one, so that a kill between the two renames loses neither.

The new folder is NAME-TOKEN.partial. The previous one becomes NAME-TOKEN.old only after the new one
is complete. If both exist and NAME does not, the next reader or writer makes the second rename.
"""

from __future__ import annotations

import glob
import secrets
import shutil
import stat
from contextlib import suppress
from pathlib import Path

from mpidl.base.files import remove_tree, sharedfs, sync
from mpidl.base.files.outages import retry_io, retrying
from mpidl.base.files.permissions import copy_permissions, keep_permissions
from mpidl.base.log import logger


def create_partial_folder(final: Path) -> Path:
    """Create a folder with a new name, in which the folder `final` can be written.

    If `final` exists, the new folder is private, and its files inherit the group and the default
    ACL that they would in `final`.
    """
    partial = final.with_name(f"{final.name}-{secrets.token_hex(4)}.partial")
    if not final.is_dir():
        partial.mkdir(parents=True)
        return partial
    partial.mkdir(stat.S_IRWXU)
    copy_permissions(final, partial)
    with suppress(OSError):  # it is no more open than `final`
        partial.chmod(partial.stat().st_mode & (stat.S_ISGID | stat.S_IRWXU))
    return partial


def list_temporary(final: Path, suffix: str) -> list[Path]:
    """Return the ".partial" or ".old" folders that belong to `final`."""
    return sorted(final.parent.glob(f"{glob.escape(final.name)}-{'[0-9a-f]' * 8}{suffix}"))


@retrying
def move(source: Path, target: Path) -> None:
    """Rename a file or folder, unless that has happened: a failed call may have taken effect."""
    sharedfs.refresh(source)
    try:
        source.replace(target)
    except FileNotFoundError:
        if not sharedfs.exists(target):
            raise


def replace_folder(partial: Path, final: Path) -> None:
    """Rename a folder from `create_partial_folder` to `final`, and delete the previous `final`.

    The folder and its content keep the previous permissions.

    Raises:
        OSError: A rename has failed; `final` is unchanged.
    """
    old = partial.with_suffix(".old")
    retry_io(lambda: sync(partial))
    replaces = retry_io(final.exists)
    if replaces:
        retry_io(lambda: keep_permissions(final, partial))
        move(final, old)
    try:
        move(partial, final)
    except OSError:
        if replaces and not final.exists():
            move(old, final)
        raise
    try:
        retry_io(lambda: sync(final.parent))
    except OSError as error:
        logger.warning(f"{final} is complete, but its folder was not synced: {error.strerror}")
        return
    with suppress(OSError):
        retry_io(lambda: shutil.rmtree(old), is_brief=True)


def complete_replacement(folder: Path) -> bool:
    """Finish a `replace_folder` that was killed between its renames; return whether it was."""
    with suppress(OSError):
        final = folder.resolve()
        for old in [] if final.exists() else list_temporary(final, ".old"):
            if old.with_suffix(".partial").is_dir():
                move(old.with_suffix(".partial"), final)
                sync(final.parent)
                remove_tree(old)
                logger.notice(f"completed the interrupted replacement of {final}")
                return True
    return False
