"""Writes a dataset atomically, into a temporary folder that is renamed when it is complete."""

from __future__ import annotations

import glob
import re
import secrets
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path

from mpidl.data.schema.manifest import NAME
from mpidl.data.storage.described.origins_file import ORIGINS
from mpidl.errors import DataError
from mpidl.files import partial_path, publish
from mpidl.storage import SIGNATURE

ABANDONED = 24 * 3600.0  # seconds without a change after which a temporary folder is deleted
_SHARD = re.compile(r"shard-\d{5,}\.h5|index-\d{5,}\.bin")


def start_folder(folder: Path, inputs: Sequence[Path], *, overwrite: bool) -> Path:
    """Create and return a private temporary folder in which to write the dataset `folder`.

    Args:
        folder: Final location; symbolic links are resolved.
        inputs: Source files, which must not be inside `folder`.
        overwrite: Allow replacing an existing dataset.

    Raises:
        DataError: `folder` cannot be replaced, or contains an input.
    """
    final = folder.resolve()
    _check_replaceable(final, overwrite=overwrite)
    for path in inputs:
        if final.exists() and path.resolve().is_relative_to(final):
            raise DataError(
                f"is inside {folder}, which --overwrite deletes",
                file=path,
                option="--overwrite",
                remedy="choose another --out",
            )
    partial = partial_path(final.with_name(f"{final.name}-{secrets.token_hex(4)}"))
    partial.mkdir(parents=True)
    now = partial.stat().st_mtime  # by the clock of the file server
    for path in final.parent.glob(f"{glob.escape(final.name)}-{'[0-9a-f]' * 8}.partial"):
        changed = max(entry.stat().st_mtime for entry in (path, *path.rglob("*")))
        if now - changed > ABANDONED:
            shutil.rmtree(path, ignore_errors=True)
    return partial


def finish_folder(partial: Path, folder: Path, *, overwrite: bool) -> None:
    """Rename the folder from `start_folder` to `folder`, then delete the replaced dataset.

    Raises:
        DataError: Something that cannot be replaced has appeared at `folder`.
        OSError: The rename failed; `folder` is unchanged.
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
            f"is not a dataset, or holds other files too: --overwrite would delete {foreign}",
            file=folder,
            option="--overwrite",
            remedy="choose another --out, or move away what is to be kept",
        )


def _foreign(folder: Path) -> Iterator[Path]:
    """Yield the paths in a dataset folder that mpidl has not written, searching all splits."""
    is_dataset = (folder / NAME).is_file()
    for path in sorted(folder.iterdir()):
        if not path.is_symlink() and (path / NAME).is_file():
            yield from _foreign(path)
        elif path.name != SIGNATURE and not (
            is_dataset and (path.name in (NAME, ORIGINS) or _SHARD.fullmatch(path.name))
        ):
            yield path
