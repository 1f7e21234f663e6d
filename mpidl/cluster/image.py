"""Describes a container's image from within, for `inspect_image` of container.sh.

The mpidl outside the image may be another release, so the names of the facts must stay.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, fields
from pathlib import Path

import mpidl


@dataclass(frozen=True)
class ImageFacts:
    """What an image has reported. All values are empty if it could not be entered.

    Attributes:
        python: Path of its interpreter.
        version: Its version of mpidl.
        library: Version string of the MPI library that its mpi4py loads, if any.
        problem: Why no job can run in it.
    """

    python: str = ""
    version: str = ""
    library: str = ""
    problem: str = ""

    @classmethod
    def parse(cls, output: str) -> ImageFacts:
        """Return the facts in the output of `inspect_image`, which may also have a banner."""
        values = dict(re.findall(r"mpidl-image (\w+): (.*)", output))
        return cls(*(values.get(field.name, "") for field in fields(cls)))


def describe_image(expected: Sequence[str]) -> None:
    """Print the `ImageFacts` of this environment.

    Args:
        expected: "INODE PATH" of each file or folder that must be the same as outside.
    """
    _print_fact("python", sys.executable)
    _print_fact("version", mpidl.__version__)
    for entry in expected:
        inode, _, path = entry.partition(" ")
        if _read_inode(path) != inode:
            _print_fact("problem", f"the image cannot see {path}")
            return
    os.environ["MPI4PY_RC_INITIALIZE"] = "0"
    with suppress(ImportError, RuntimeError):  # a script needs no MPI
        from mpi4py import MPI

        _print_fact("library", MPI.Get_library_version().splitlines()[0].strip("\0"))


def _read_inode(path: str) -> str:
    with suppress(OSError):
        return str(Path(path).stat().st_ino)
    return ""


def _print_fact(name: str, value: str) -> None:
    print(f"mpidl-image {name}: {value}", flush=True)
