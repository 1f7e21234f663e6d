"""Which release of mpidl was the first to write each version of each format.

docs/reference/compatibility.md shows this table. A version gets a line here when a release that
cannot read it exists; one that was never released has none.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import mpidl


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
