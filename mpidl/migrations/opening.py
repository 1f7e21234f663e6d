"""Opens files of other format versions: migrates old files and rejects unknown versions.

`FORMATS` lists the released versions of each format, and is shown in
docs/reference/compatibility.md.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import mpidl
from mpidl.base.log import logger
from mpidl.comm import launcher
from mpidl.errors import MpidlError
from mpidl.migrations import Tree, is_old, migrate


@dataclass(frozen=True)
class Format:
    """The released versions of a file format.

    Attributes:
        files: Description of the files that use the format.
        versions: Version -> the first release that wrote it, ascending.
    """

    files: str
    versions: Mapping[int, str]


FORMATS = {
    "data set": Format(
        "`manifest.json` and the shards beside it",
        {
            1: "0.1.0",
            3: "0.2.0",
            4: "0.3.0",
            5: "0.4.0",
            6: "0.6.0",
            7: "0.7.0",
            8: "0.8.0",
            9: "0.9.0",
            10: "0.10.0",
            11: "0.11.0",
            12: "0.12.0",
            13: "0.13.0",
            14: "0.15.0",
            15: "0.16.0",
        },
    ),
    "checkpoint": Format(
        "`checkpoints/*.h5` of a run, quantized models",
        {
            1: "0.1.0",
            4: "0.2.0",
            5: "0.4.0",
            6: "0.5.0",
            7: "0.7.0",
            8: "0.8.0",
            9: "0.9.0",
            10: "0.10.0",
            11: "0.11.0",
            12: "0.12.0",
            13: "0.13.0",
            14: "0.14.0",
            15: "0.15.0",
        },
    ),
    "sealed file": Format("files for recipients, see docs/guide/security.md", {1: "0.2.0"}),
    "tuning table": Format("`tune.json` of `mpidl tune`", {1: "0.1.0"}),
    "loop state": Format(
        "the index within a checkpoint of `State`",
        {1: "0.3.0", 2: "0.4.0", 3: "0.5.0", 4: "0.6.0", 5: "0.15.0", 6: "0.16.0"},
    ),
    "rank state": Format(
        "`mpidl-rank-*.bin` of the callbacks for Trainers", {1: "0.5.0", 2: "0.6.0"}
    ),
    "node snapshot": Format("the files of `checkpoint.memory_steps`", {1: "0.2.0", 2: "0.13.0"}),
    "journal": Format("`*.partial.parts/journal-*` of an unfinished batch job", {1: "0.5.0"}),
    "launch record": Format(
        "`config.json`, `checkpoints.json` and `ending.json` of a script's run", {1: "0.5.0"}
    ),
    "sample origins": Format("`origins.bin` of a dataset", {1: "0.7.0"}),
    "writer record": Format(
        "`writer.bin` and `.writing/*` of a dataset with commits",
        {1: "0.10.0", 2: "0.11.0", 3: "0.12.0"},
    ),
    "file event": Format("each line in `file-events/*` of a script's run", {1: "0.7.0"}),
    "job record": Format("the `*.json` of a submitted job, in `MPIDL_JOBS`", {1: "0.2.0"}),
    "run outcome": Format(
        "`comparison.bin`, `baselines.bin`, `pictures.bin`, `ranges.bin`, `errors.bin`, "
        "`samples.bin` of a run",
        {1: "0.8.0"},
    ),
    "flight record": Format("the record of one rank in `*.flight`", {2: "0.2.0"}),
    "flight file": Format("`node-*.flight`, with the records of a node", {1: "0.4.0"}),
}


def refuse(kind: str, version: Any, writer: Any = None) -> tuple[str, str]:
    """Return the error message and remedy for a version that this release cannot read.

    Args:
        kind: Name of the format, a key of `FORMATS`.
        writer: Release that wrote the file, if the file records it.
    """
    known = FORMATS[kind].versions
    this = f"mpidl {mpidl.__version__} reads " + " and ".join(
        f"version {number}" for number in known
    )
    what = f"it is a {kind} of version {version!r}"
    if type(version) is not int or version <= max(known):
        return f"{what}, which no release has written; {this}", f"make the {kind} again"
    by = f"mpidl {writer}" if isinstance(writer, str) and writer else "a newer mpidl"
    return f"{what}, which {by} has written; {this}", f"install {by}, or a later one"


def open_tree(
    kind: str, tree: Tree, current: int, where: str, error: type[MpidlError], otherwise: str = ""
) -> Tree:
    """Migrate the parsed contents of a file to version `current`.

    Args:
        kind: Name of the format, a key of `FORMATS`.
        tree: Parsed contents, with "version" and optionally "release".
        where: Path of the file.
        error: Exception class to raise for an unsupported version.
        otherwise: Text to append to that exception's remedy.

    Raises:
        MpidlError: The version is unknown or newer than this release. The class is `error`.
        msgspec.ValidationError: `tree` does not match the schema of its declared version.
    """
    version: Any = tree.get("version")
    if not is_old(kind, version):
        what, remedy = refuse(kind, version, tree.get("release"))
        raise error(what, file=where, remedy=remedy + otherwise)
    return migrate(kind, tree, current)


def note_unread(kind: str, version: int, writer: str, where: str) -> None:
    """Log on rank 0 that the optional file `where` is ignored because of its version."""
    if not launcher.rank():
        what, remedy = refuse(kind, version, writer)
        logger.notice(f"{where} is not used: {what}; {remedy}")
