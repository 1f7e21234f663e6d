"""Commits the checkpoints of several networks together.

The first network's file is the commit. Each other network has a companion file, which is an
ordinary checkpoint:

    run/step-00000050.h5    run/decoder/step-00000050.h5
    best.h5                 best.decoder.h5

All files of one save hold the same random token. Companions are written first, under pending names
with that token, and are renamed after the commit. A kill therefore never replaces a file that the
last commit needs.
"""

from __future__ import annotations

import glob
import re
from contextlib import suppress
from pathlib import Path

from mpidl.base.files import sync
from mpidl.base.files.outages import retrying
from mpidl.base.log import route_messages
from mpidl.checkpoint.file.format import SUFFIX, Meta
from mpidl.checkpoint.file.reader import try_read_meta
from mpidl.checkpoint.retention import (
    PENDING,
    rename_checkpoint,
    retain,
    set_aside_later,
    step_in_name,
)
from mpidl.errors import SecurityError
from mpidl.storage import current_operation, signature_path

# Sections of the run state with entries "NAME.TOKEN", in the first file and in a companion
COMPANIONS, COMPANION_OF = "companions", "companion_of"
RESERVED_NAMES = ("checkpoints", "code", "flight", "logs")  # folders of a run directory


def read_tokens(meta: Meta, section: str = COMPANIONS) -> dict[str, str]:
    """Return the token of each network that a checkpoint names."""
    matches = (re.fullmatch(rf"{section}\.(\w+)\.(\w+)", name) for name in meta.shared)
    return {match[1]: match[2] for match in matches if match}


def companion_path(first: Path, name: str, token: str = "") -> Path:
    """Return the file of the network `name`; with a token, its path before the commit."""
    if step_in_name(first) >= 0:
        path = first.parent / name / first.name
    else:
        path = first.with_suffix(f".{name}{SUFFIX}")
    return path.with_suffix(f"{PENDING}{token}{SUFFIX}") if token else path


@retrying
def find_companion(first: Path, name: str, token: str) -> str:
    """Return the path of a committed companion, or "" if it is missing."""
    paths = companion_path(first, name, token), companion_path(first, name)
    return next((str(path) for path in paths if path.is_file()), "")


def _rename_pending(pending: Path, final: Path) -> None:
    rename_checkpoint(pending, final)
    current_operation().record("checkpoint.saved", final)


@retrying
def prepare_companion(first: Path, name: str) -> None:
    """Create a network's folder, and rename or delete the pending files of a killed job."""
    final = companion_path(first, name)
    final.parent.mkdir(parents=True, exist_ok=True)
    is_series = step_in_name(first) >= 0
    stems = "step-*" if is_series else glob.escape(final.stem)
    for unfinished in final.parent.glob(f"{stems}{PENDING}*.partial"):
        unfinished.unlink(missing_ok=True)
    for path in list(final.parent.glob(f"{stems}{PENDING}*{SUFFIX}")):
        stem, _, token = path.stem.rpartition(PENDING)
        commit = first.with_stem(stem) if is_series else first
        meta = None
        with suppress(SecurityError):
            meta = try_read_meta(commit) if commit.exists() else None
        if meta is not None and read_tokens(meta).get(name) == token:
            _rename_pending(path, path.with_stem(stem))
        elif meta is not None or not commit.exists():
            path.unlink(missing_ok=True)
            signature_path(path).unlink(missing_ok=True)


@retrying
def publish_companion(first: Path, name: str, token: str, keep: int, *, is_new: bool) -> None:
    """Give a companion its name after the commit, and prune its folder like the first one.

    Args:
        is_new: The commit has replaced no file, so a companion of that step is another run's.
    """
    pending = companion_path(first, name, token)
    final = companion_path(first, name)
    step = step_in_name(first)
    if pending.exists():  # unless an attempt before an outage has renamed it
        if step >= 0:
            with route_messages(None):  # the first folder has had these notes
                set_aside_later(final.parent, pending, step - 1 if is_new else step)
        _rename_pending(pending, final)
    sync(final.parent)
    if keep and step >= 0:
        retain(final, keep=keep)
