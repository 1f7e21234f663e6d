"""The start-up handshake: every node confirms that it sees the same job as rank 0.

`init` has compared the software (`mpidl.comm.context`). Commands, runs and loops compare their
inputs and their output folder before any work. In each comparison, rank 0 broadcasts one
description, and one rank of each node checks it, so the cost for a node does not depend on the
number of nodes.
"""

from __future__ import annotations

import hashlib
import os
import socket
from collections.abc import Iterable
from contextlib import suppress
from itertools import compress
from pathlib import Path

import numpy as np

from mpidl.base.files import sharedfs
from mpidl.comm import mpi, phases
from mpidl.comm.context import Context, require_same, spans_nodes
from mpidl.errors import ConfigError, DataError, MpidlError, as_unicode

_NODE_LOCAL = (
    "the path is probably on a node-local disk, such as /tmp or $TMPDIR: use a file system that "
    "all nodes share"
)


def confirm_inputs(context: Context, paths: Iterable[Path | str], setting: str = "") -> None:
    """Check that files or folders have the same content on all nodes. Collective.

    The content is read only if a node has its own copy. A path that rank 0 lacks is left to the
    code that opens it. In "file.py:Name", the file is compared.

    Raises:
        DataError: A path is missing or different on a node; on all ranks.
    """
    if not spans_nodes(context):
        return
    names = (str(path) for path in paths if context.local_rank == 0)
    files = [name.rpartition(":")[0] if ".py:" in name else name for name in names]
    local = {as_unicode(file): Path(file) for file in files if file}
    identities = {name: _identify(path) for name, path in local.items()}
    expected = context.bcast_object(identities, dict[str, str])
    if not any(expected.values()):
        return
    copies = [name for name in local if expected.get(name) not in (None, "", identities[name])]
    is_copied = np.array([name in copies for name in expected], np.int64)
    context.comm.Allreduce(mpi.load().IN_PLACE, is_copied, op=mpi.load().MAX)
    if not is_copied.any():
        return
    if context.is_root:
        copies = list(compress(expected, is_copied))

    def error(name: str, *checksums: str) -> MpidlError:
        problem = "has other content than" if identities[name] else "is missing, but exists"
        what = f"on node {socket.gethostname()}, {local[name].absolute()} {problem} on rank 0"
        return DataError(what, setting=setting, file=local[name], remedy=_NODE_LOCAL)

    with context.fail_together("comparing the inputs of the nodes"):
        if missing := [name for name in copies if not identities[name]]:
            raise error(missing[0])
    with context.fail_together("comparing the inputs of the nodes"):
        checksums = {name: _hash_content(local[name]) for name in copies}
    require_same(context, checksums, error)


def _identify(path: Path) -> str:
    """Return a text that is equal on two nodes only if they share the file; "" if it is missing."""
    try:
        sharedfs.refresh(path)
        status = sharedfs.stat(path)
    except (OSError, ValueError):
        return ""
    return f"{status.st_ino} {status.st_size} {status.st_mtime_ns} {status.st_ctime_ns}"


def _hash_content(path: Path) -> str:
    """Return the SHA-256 of a file, or of the names and contents of all files in a folder."""
    digest = hashlib.sha256()
    for file in filter(Path.is_file, sorted(path.rglob("*")) if path.is_dir() else [path]):
        digest.update(os.fsencode(f"\0{file.relative_to(path)}\0"))
        with file.open("rb") as stream:
            while block := stream.read(1 << 22):
                digest.update(block)
                phases.note_progress()
    return digest.hexdigest()


def confirm_shared(context: Context, path: Path, *, setting: str = "", option: str = "") -> None:
    """Check that all nodes share the folder `path`, or the folder that will contain it. Collective.

    Raises:
        ConfigError: A node does not see a file that rank 0 has created there; on all ranks.
    """
    if not spans_nodes(context):
        return
    candidates = path.absolute(), *path.absolute().parents
    depth, name = 0, ""
    with suppress(OSError):  # the code that writes the results reports an unusable folder
        if context.is_root:
            depth = next(index for index, folder in enumerate(candidates) if folder.is_dir())
            marker = candidates[depth] / f".mpidl-handshake-{os.urandom(8).hex()}"
            marker.touch()
            name = marker.name
    depth, name = context.bcast_object((depth, name), tuple[int, str])
    marker = candidates[min(depth, len(candidates) - 1)] / name
    try:
        with context.fail_together(f"looking for {path} on all nodes"):
            if name and context.local_rank == 0 and not sharedfs.exists(marker):
                raise ConfigError(
                    f"node {socket.gethostname()} does not see the files that rank 0 writes in "
                    f"{marker.parent}",
                    setting=setting,
                    option=option,
                    file=path,
                    remedy=_NODE_LOCAL,
                )
    finally:
        if name and context.is_root:
            marker.unlink(missing_ok=True)
