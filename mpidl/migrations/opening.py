"""Opens files of other versions than the present one: migrated, with a note, or refused."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import mpidl
from mpidl.comm import launcher
from mpidl.errors import MpidlError
from mpidl.log import logger
from mpidl.migrations import Tree, is_old, migrate


@dataclass(frozen=True)
class Format:
    """A format of files.

    Attributes:
        files: Where it is found, for people.
        versions: Version -> the first release that wrote it, ascending.
    """

    files: str
    versions: Mapping[int, str]


FORMATS = {
    "data set": Format(
        "`manifest.json` and the shards beside it", {1: "0.1.0", 3: "0.2.0", 4: "0.3.0", 5: "0.4.0"}
    ),
    "checkpoint": Format(
        "`checkpoints/*.h5` of a run, quantized models", {1: "0.1.0", 4: "0.2.0", 5: "0.4.0"}
    ),
    "sealed file": Format("files for recipients, see docs/how-to/protection.md", {1: "0.2.0"}),
    "tuning table": Format("`tune.json` of `mpidl tune`", {1: "0.1.0"}),
}


def refuse(kind: str, version: Any, writer: Any = None) -> tuple[str, str]:
    """What is wrong with a file whose version this release cannot read, and the remedy.

    Args:
        kind: The format, as in `FORMATS`.
        writer: The release that wrote it, where the file says so.
    """
    known = FORMATS[kind].versions
    this = f"mpidl {mpidl.__version__} reads " + " and ".join(f"version {one}" for one in known)
    what = f"it is a {kind} of version {version!r}"
    if type(version) is not int or version <= max(known):
        return f"{what}, which no release has written; {this}", f"make the {kind} again"
    by = f"mpidl {writer}" if isinstance(writer, str) and writer else "a newer mpidl"
    return f"{what}, which {by} has written; {this}", f"install {by}, or a later one"


_NOTED: set[str] = set()  # kinds of files: a run reads many of each


def open_tree(
    kind: str, tree: Tree, current: int, where: str, error: type[MpidlError], otherwise: str = ""
) -> Tree:
    """What a file holds, as one of the current version would.

    Args:
        kind: The format, as in `FORMATS`.
        tree: What the file holds: its version, and the release that wrote it if it says so.
        current: The version that is wanted.
        where: Its path.
        error: For files that cannot be read.
        otherwise: What else could be done about those.

    Raises:
        MpidlError: `error`: no release has written that version, or only a later one.
        msgspec.ValidationError: The tree is not what that version has.
    """
    version: Any = tree.get("version")
    if not is_old(kind, version):
        what, remedy = refuse(kind, version, tree.get("release"))
        raise error(what, file=where, remedy=remedy + otherwise)
    found = migrate(kind, tree, current)
    _note(kind, version, where)
    return found


def note_unread(kind: str, version: int, writer: str, where: str) -> None:
    """Tell the user, on rank 0, of a file that a run can do without, and has to.

    Args:
        kind: The format, as in `FORMATS`.
        writer: The release that wrote it, where the file says so.
        where: Its path.
    """
    if not launcher.rank():
        what, remedy = refuse(kind, version, writer)
        logger.notice(f"{where} is not used: {what}; {remedy}")


def _note(kind: str, version: int, where: str) -> None:
    """Tell the user of the first old file of a kind, on rank 0."""
    if kind not in _NOTED and not launcher.rank():
        _NOTED.add(kind)
        release = FORMATS[kind].versions[version]
        logger.notice(f"{where} is a {kind} of mpidl {release}, which is read as it is")
