"""Replaces a folder by a finished one, so that a kill between the two renames loses neither.

The new folder is NAME-TOKEN.partial. The previous one becomes NAME-TOKEN.old only after the new one
is complete. If both exist and NAME does not, the next reader or writer makes the second rename.
"""

from __future__ import annotations

import glob
import secrets
import shutil
from contextlib import suppress
from pathlib import Path

from mpidl.files import remove_tree, sharedfs, sync
from mpidl.files.outages import retry_io, retrying
from mpidl.log import logger


def name_unfinished(final: Path) -> Path:
    """Return a new name under which the folder `final` can be written."""
    return final.with_name(f"{final.name}-{secrets.token_hex(4)}.partial")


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
    """Rename a folder from `name_unfinished` to `final`, and delete the previous `final`.

    Raises:
        OSError: A rename has failed; `final` is unchanged.
    """
    old = partial.with_suffix(".old")
    retry_io(lambda: sync(partial))
    replaces = retry_io(final.exists)
    if replaces:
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
