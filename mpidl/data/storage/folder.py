"""The folder of a data set: written beside its place, and moved there when it is complete."""

from __future__ import annotations

import glob
import re
import secrets
import shutil
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from mpidl.data.schema.manifest import NAME
from mpidl.errors import DataError
from mpidl.files import partial_path, publish
from mpidl.storage import SIGNATURE

ABANDONED = 24 * 3600.0  # seconds without a change after which a job was killed
_SHARD = re.compile(r"shard-\d{5,}\.h5")


def start_folder(folder: Path, inputs: Sequence[Path], *, overwrite: bool) -> Path:
    """Make an empty folder, of this job alone, in which to write the data set `folder`.

    Args:
        folder: Where it is to appear; a link leads to the place.
        inputs: Files that it is made of.
        overwrite: Whether a data set that is there may be replaced.

    Returns:
        The empty folder.

    Raises:
        DataError: There is something else than a data set, or it holds an input.
    """
    final = folder.resolve()
    _check_replaceable(final, overwrite=overwrite)
    for path in inputs:
        if final.exists() and path.resolve().is_relative_to(final):
            raise DataError(
                f"lies in {folder}, which --overwrite deletes",
                file=path,
                option="--overwrite",
                remedy="choose another --out",
            )
    for path in final.parent.glob(f"{glob.escape(final.name)}-{'[0-9a-f]' * 8}.partial"):
        if time.time() - max(one.stat().st_mtime for one in (path, *path.rglob("*"))) > ABANDONED:
            shutil.rmtree(path, ignore_errors=True)
    partial = partial_path(final.with_name(f"{final.name}-{secrets.token_hex(4)}"))
    partial.mkdir(parents=True)
    return partial


def finish_folder(partial: Path, folder: Path, *, overwrite: bool) -> None:
    """Move a complete data set to its place; one that is there is deleted afterwards.

    Args:
        partial: What `start_folder` returned.
        folder: Where the data set is to appear; a link leads to the place.
        overwrite: Whether a data set that is there may be replaced.

    Raises:
        DataError: Meanwhile there is something that may not be replaced.
        OSError: The file system refuses; `folder` is as it was.
    """
    final, old = folder.resolve(), partial.with_suffix(".old")
    _check_replaceable(final, overwrite=overwrite)
    replaces = final.exists()
    if replaces:
        final.rename(old)
    try:
        publish(partial, final)
    except OSError:
        if replaces and not final.exists():
            old.rename(final)
        raise
    shutil.rmtree(old, ignore_errors=True)


def _check_replaceable(folder: Path, *, overwrite: bool) -> None:
    if not folder.exists():
        return
    if not overwrite:
        raise DataError(
            "exists already",
            file=folder,
            option="--out",
            remedy="choose another --out, or add --overwrite",
        )
    foreign = next(_foreign(folder), None) if folder.is_dir() else folder
    if foreign is not None:
        raise DataError(
            f"is not a data set, or holds other files too: --overwrite would delete {foreign}",
            file=folder,
            option="--overwrite",
            remedy="choose another --out, or move away what is to be kept",
        )


def _foreign(folder: Path) -> Iterator[Path]:
    """What is neither of a data set nor of its parts, which have folders of their own."""
    is_dataset = (folder / NAME).is_file()
    for path in sorted(folder.iterdir()):
        if not path.is_symlink() and (path / NAME).is_file():
            yield from _foreign(path)
        elif path.name != SIGNATURE and not (
            is_dataset and (path.name == NAME or _SHARD.fullmatch(path.name))
        ):
            yield path
