"""Packs a Python environment into one archive and unpacks it on each node.

Thousands of small files make a shared file system slow when all ranks import them at once.
"""

from __future__ import annotations

import hashlib
import os
import re
import shlex
import shutil
import subprocess
import tempfile
import time
from contextlib import suppress
from pathlib import Path

from mpidl.base.files import partial_path, publish, remove_tree, sharedfs
from mpidl.comm.context import Context
from mpidl.data.staging.receiver import Verify
from mpidl.data.staging.stage import distribute
from mpidl.data.staging.store import UNPACKED, Original, hold_lock
from mpidl.data.storage.locations import StageConfig
from mpidl.data.storage.staged_copy import CopiedFile
from mpidl.errors import ConfigError, DataError, PlatformError, os_remedy

PACK, DIGEST = "environment.tar", "sha256"
_SCRIPT = 1 << 20  # bytes: larger files in bin/ are programs
_POLL = 0.5  # seconds between checks on another job that is packing
_STALL_TIMEOUT = 180.0  # seconds without progress; NFS shows new sizes after up to a minute
_UNUSED = 3600.0  # seconds for which outdated archives are kept: jobs may still be copying them
_VENV_PATH = re.compile(rb"VIRTUAL_ENV=[\"']?(/[^\"'\n]+)")  # in bin/activate: where it was made
# Harmless tar warnings, caused by ranks that compile modules during packing
_HARMLESS = re.compile(r"(file changed as we read it|removed before we read it)$")


def stage_environment(prefix: Path, packs: Path, config: StageConfig, context: Context) -> Path:
    """Pack an environment once, and unpack it on each node. Collective.

    Args:
        prefix: The virtual environment or conda environment.
        packs: Folder for the archives, visible to all nodes.

    Returns:
        The environment on this node; its path is the same on all nodes.

    Raises:
        MpidlError: It cannot be packed or copied; on every rank.
    """
    original = context.on_root(lambda: pack(prefix, packs), "packing the environment", Original)
    staging = distribute([original], config, context, _verifier)
    folder = staging.folders[0]
    with context.fail_together("copying the environment"):
        staging.wait()
        if context.local_rank == 0:
            unpack(folder, prefix)
            os.utime(folder.with_suffix(".use"))  # nobody deletes it before it is activated
    folders = context.allgather_object(str(folder), str)
    staging.close()
    if len(set(folders)) > 1:
        raise ConfigError(
            "the copy of the Python environment must have the same path on all nodes, but is in "
            f"{folders[0]} and in {max(folders)}",
            option="--folder",
            remedy="choose a folder with the same path on all nodes, such as /tmp",
            agreed=True,
        )
    return folder / UNPACKED


# --- packing, in a folder that many jobs see ---
def pack(prefix: Path, packs: Path) -> Original:
    """Return the environment's archive, creating it if the installed packages have changed.

    Raises:
        ConfigError: `prefix` is neither a virtual environment nor a conda environment.
        DataError: The archive cannot be written.
    """
    if not (prefix / "pyvenv.cfg").is_file() and not _is_conda(prefix):
        raise ConfigError(
            "is not a virtual environment or a conda environment",
            file=prefix,
            option="--environment",
            remedy="activate one, or name it: --environment FOLDER",
        )
    folder = packs.absolute() / fingerprint(prefix)[:16]
    try:
        while not sharedfs.exists(folder / PACK):
            _pack_or_wait(prefix, folder)
        with suppress(PermissionError):  # somebody else's
            os.utime(folder)  # it is in use
        _delete_unused(folder)
    except OSError as error:
        raise DataError(
            f"the environment cannot be packed: {error.strerror}",
            file=str(error.filename or packs),
            remedy=f"{os_remedy(error.errno or 0)}; or choose another folder: --packs FOLDER",
        ) from error
    small = {DIGEST: (folder / DIGEST).read_bytes(), "prefix": str(prefix).encode()}
    return Original(
        str(folder), (PACK,), (CopiedFile(PACK, (folder / PACK).stat().st_size, 0),), small
    )


def _is_conda(prefix: Path) -> bool:
    return (prefix / "conda-meta").is_dir()


def _pack_or_wait(prefix: Path, folder: Path) -> None:
    """Pack an environment, or wait for another job that is packing it.

    Shared file systems often have no locks, so the job that creates the temporary folder packs, and
    the others wait as long as the archive grows. If that job stalls, each waiting job packs by
    itself. An archive is renamed into place when complete, and the first rename wins.
    """
    partial = partial_path(folder)
    try:
        partial.mkdir(parents=True)
    except FileExistsError:
        if _wait(partial):
            return
        partial = Path(tempfile.mkdtemp(".partial", f"{folder.name}-", folder.parent))
    try:
        packs = folder.parent
        exclude = [f"--exclude=./{packs.name}"] if packs.parent == prefix else []
        if _is_conda(prefix):  # a base environment holds the package cache and other environments
            exclude += ["--exclude=./pkgs", "--exclude=./envs"]
        _tar("--create", "--file", str(partial / PACK), *exclude, "-C", str(prefix), ".")
        (partial / DIGEST).write_text(_sha256(partial / PACK))
        publish(partial, folder)
    except BaseException as error:
        remove_tree(partial)
        if not isinstance(error, OSError) or not sharedfs.exists(folder / PACK):
            raise


def _wait(partial: Path) -> bool:
    """Wait until another job has finished packing; return False if it stalls."""
    size, since = -1, time.monotonic()
    while sharedfs.exists(partial):
        now = size
        with suppress(OSError):  # it is complete just now
            now = sum(sharedfs.stat(path).st_size for path in partial.iterdir())
        if now != size:
            size, since = now, time.monotonic()
        elif time.monotonic() - since > _STALL_TIMEOUT:
            return False
        time.sleep(_POLL)
    return True


def _delete_unused(folder: Path) -> None:
    """Delete the environment archives next to `folder` that no job has used recently."""
    now = folder.stat().st_mtime  # by the clock of the file server
    for path in folder.parent.glob(f"*/{PACK}"):
        with suppress(OSError):  # another job deletes it too
            if path.parent != folder and now - path.parent.stat().st_mtime > _UNUSED:
                shutil.rmtree(path.parent)


def fingerprint(prefix: Path) -> str:
    """Return a digest that changes with the installed packages, but not with their bytecode."""
    lines = []
    for folder in (
        prefix / "bin",
        *prefix.glob("lib/python*/site-packages"),
        prefix / "conda-meta",
    ):
        for path in folder.iterdir() if folder.is_dir() else ():
            compiled = path.is_dir() and not path.name.endswith(("-info", ".egg"))
            time_of_change = 0 if compiled else path.lstat().st_mtime_ns
            if path.name != "__pycache__":
                lines.append(f"{path.relative_to(prefix)} {time_of_change}")
    return hashlib.sha256("\n".join([str(prefix), *sorted(lines)]).encode()).hexdigest()


# --- unpacking, on a node ---
def unpack(folder: Path, prefix: Path) -> None:
    """Unpack the archive in `folder` and rewrite the paths in its scripts.

    Other jobs on the node that need the same environment wait for the lock.
    """
    with hold_lock(folder / f"{UNPACKED}.lock"):
        if not (folder / UNPACKED).is_dir():
            _unpack(folder, prefix)


def _unpack(folder: Path, prefix: Path) -> None:
    target = folder / UNPACKED
    partial = partial_path(target)
    remove_tree(partial)  # of a job that was killed
    partial.mkdir()
    _tar("--extract", "--file", str(folder / PACK), "-C", str(partial))
    before, after = _prefix_pattern(prefix, partial), str(target).encode()
    for script in (partial / "bin").iterdir():
        if script.is_symlink() or not script.is_file() or script.stat().st_size > _SCRIPT:
            continue
        content = script.read_bytes()
        if before.search(content) and b"\0" not in content:
            script.write_bytes(before.sub(lambda _: after, content))
    if _is_conda(partial):
        # Conda's programs find their libraries by relative paths. Absolute paths in data files
        # still lead to the original, so the variables of its activation scripts stay valid.
        activate, quoted = partial / "bin/activate", shlex.quote(str(target))
        activate.unlink(missing_ok=True)  # it may be a link to the base environment
        activate.write_text(f'export CONDA_PREFIX={quoted} PATH={quoted}/bin:"$PATH"\nhash -r\n')
    partial.rename(target)


def _prefix_pattern(prefix: Path, unpacked: Path) -> re.Pattern[bytes]:
    """Return a regular expression that matches the environment's original path in its scripts.

    That path is `prefix`, or the path that bin/activate has recorded if the environment was moved.
    """
    activate = unpacked / "bin/activate"
    recorded = _VENV_PATH.findall(activate.read_bytes()) if activate.is_file() else []
    return re.compile(b"|".join(map(re.escape, [str(prefix).encode(), *recorded])))


def _verifier(folder: Path) -> Verify:
    def verify(file: int, path: Path) -> None:
        if _sha256(path) != (folder / DIGEST).read_text():
            raise DataError(
                "the packed environment is damaged",
                file=path,
                remedy="delete the folder of packed environments, and start again",
            )

    return verify


def _sha256(path: Path) -> str:
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _tar(*arguments: str) -> None:
    """Run tar.

    Raises:
        PlatformError: tar is not installed.
        DataError: tar failed.
    """
    try:
        done = subprocess.run(
            ["tar", *arguments],
            capture_output=True,
            text=True,
            errors="replace",
            env=os.environ | {"LC_ALL": "C"},
        )
    except FileNotFoundError as error:
        raise PlatformError(
            "tar is missing", remedy="install tar, or ask your administrator"
        ) from error
    problems = [line for line in done.stderr.splitlines() if not _HARMLESS.search(line)]
    if done.returncode > 1 or (done.returncode and problems):
        raise DataError(
            f"tar failed: {done.stderr.strip()[-500:]}",
            file=arguments[2],
            remedy="free space there, or choose another folder",
        )
