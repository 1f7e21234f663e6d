"""What a job was made of when it wrote a checkpoint: code, data, environment."""

from __future__ import annotations

import hashlib
import platform
import re
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Annotated

import msgspec
import numpy as np
from msgspec import Meta

import mpidl
from mpidl.backend import Ops
from mpidl.comm import mpi
from mpidl.comm.context import Context
from mpidl.data import Reader
from mpidl.data.storage.hdf5 import h5py

_SUFFIXES = (".py", ".c", ".h", ".cu", ".cuh", ".toml", ".json", ".proto", ".binpb")


@cache
def code_digest() -> str:
    """SHA-256 over names and contents of the package's sources, in hexadecimal.

    What is compiled from them differs from machine to machine, and is left out.
    """
    root = Path(mpidl.__file__).parent
    found = hashlib.sha256()
    for path in sorted(root.rglob("*")):
        if path.suffix in _SUFFIXES and path.is_file() and "__pycache__" not in path.parts:
            content = hashlib.sha256(path.read_bytes()).hexdigest()
            found.update(f"{path.relative_to(root).as_posix()} {content}\n".encode())
    return found.hexdigest()


def revision() -> str:
    """The git commit that the package is checked out at; empty: it is installed without git."""
    top = Path(mpidl.__file__).parent.parent
    try:
        git = top / ".git"
        if git.is_file():  # a worktree: "gitdir: PATH"
            git = top / git.read_text().partition(":")[2].strip()
        common = (
            git / (git / "commondir").read_text().strip() if (git / "commondir").is_file() else git
        )
        head = (git / "HEAD").read_text().strip()
        name = head.removeprefix("ref: ")
        if name != head:
            loose = common / name
            packed = common / "packed-refs"
            text = loose.read_text() if loose.is_file() else packed.read_text()
            lines = (
                [text] if loose.is_file() else [x for x in text.splitlines() if x.endswith(name)]
            )
            head = lines[0].split()[0] if lines else ""
    except (OSError, UnicodeDecodeError):
        return ""
    return head if re.fullmatch("[0-9a-f]{40,64}", head) else ""


Text = Annotated[str, Meta(max_length=4096)]


class JobOrigin(msgspec.Struct, frozen=True):
    """A job that has trained.

    Attributes:
        code: SHA-256 over the sources of the package.
        revision: The git commit; empty: not known.
        data: Folder -> SHA-256 of its manifest, which has those of all files.
        environment: Versions of what computes, by name.
        samples: The length of the training dataset, in a run with a custom dataset or step.
    """

    ranks: Annotated[int, Meta(ge=1, le=1 << 31)]
    code: Text
    revision: Text
    data: dict[Text, Text]
    environment: dict[Text, Text]
    samples: int | msgspec.UnsetType = msgspec.UNSET

    @staticmethod
    def of(readers: Sequence[Reader], ops: Ops, context: Context) -> JobOrigin:
        """What this job is made of."""
        environment = {
            "mpidl": mpidl.__version__,
            "python": platform.python_version(),
            "numpy": np.__version__,
            "h5py": h5py.__version__,
            "mpi": mpi.load().Get_library_version().partition("\n")[0].strip("\0 ")[:200],
            "machine": platform.machine(),
            "device": ops.describe(),
        }
        return JobOrigin(
            context.size,
            code_digest(),
            revision(),
            {reader.place: reader.digest for reader in readers},
            environment,
        )

    def differences(self, now: JobOrigin) -> list[str]:
        """In what a job of now differs from this one, in words; data by their content alone."""
        found = []
        if self.code != now.code:
            found.append(f"the code: {self.code[:16]}, now {now.code[:16]}")
        if sorted(self.data.values()) != sorted(now.data.values()):
            known = set(now.data.values())
            gone = [folder for folder, digest in self.data.items() if digest not in known]
            found.append(f"the data: {', '.join(gone) or 'not the same data sets'}")
        if self.ranks != now.ranks:
            found.append(f"ranks: {self.ranks}, now {now.ranks}")
        for name in sorted({*self.environment, *now.environment}):
            then, here = self.environment.get(name, "none"), now.environment.get(name, "none")
            if then != here:
                found.append(f"{name}: {then}, now {here}")
        return found
