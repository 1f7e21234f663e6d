"""Keeps a file's content until `torch.save` has completed its replacement."""

from __future__ import annotations

import errno
import os
import shutil
import socket
import stat
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path

from mpidl.base.files import remove_tree, sharedfs, sync
from mpidl.base.files.permissions import copy_permissions, read_permissions
from mpidl.base.log import logger
from mpidl.errors import outage_code
from mpidl.launch.files.record import SCRATCH_PREFIX

MARKERS = ".saving"  # in the run directory; has a file for each save in progress
SAVE_SECONDS = 600.0  # that the end of a job waits for such a save
_FULL = errno.ENOSPC, errno.EDQUOT
_PROBE_BYTES = 1 << 20
cramped: set[Path] = set()  # files beside which a second copy did not fit


def _writer_name() -> str:
    return f"{socket.gethostname()}+{os.getpid()}+{threading.get_native_id()}"


def _has_died(writer: str) -> bool:
    host, _, process = writer.rpartition("+")[0].rpartition("+")
    return host == socket.gethostname() and not Path("/proc", process).exists()


@contextmanager
def announcing_save(run: Path) -> Iterator[None]:
    """Return a context during which `wait_for_saves` waits, in any process of the run."""
    marker = run / MARKERS / _writer_name()
    with suppress(OSError):
        marker.parent.mkdir(exist_ok=True)
        marker.touch()
    try:
        yield
    finally:
        with suppress(OSError):
            marker.unlink()


def list_saves(run: Path) -> set[str]:
    """Return a name for each save of a run that is in progress."""
    sharedfs.refresh(run / MARKERS / "any")
    with suppress(OSError):
        markers = (path for path in (run / MARKERS).iterdir() if not _has_died(path.name))
        return {path.name for path in markers}
    return set()


def wait_for_saves(run: Path, is_canceled: Callable[[], bool] = bool) -> None:
    """Wait for the saves that are in progress now, since ending the job would cut them off."""
    deadline = time.monotonic() + SAVE_SECONDS
    pending = list_saves(run)
    while pending and time.monotonic() < deadline and not is_canceled():
        time.sleep(0.05)
        pending &= list_saves(run)


def replace_safely(
    name: str, write: Callable[[str], object], on_scratch: Callable[[Path], None]
) -> bool:
    """Call `write` with a temporary path, and then rename that file to an existing file `name`.

    Args:
        on_scratch: Called with the temporary folder, which a kill would leave behind.

    Returns:
        False, with the file unchanged, if a rename would differ from a write in place, or if the
        disk cannot hold both files. See `keeping_copy` for the write in place.
    """
    target = Path(os.path.realpath(name))
    if not _can_replace(target):
        return False
    _remove_abandoned(target.parent)
    scratch = target.with_name(SCRATCH_PREFIX + _writer_name())
    # PyTorch names the entries of its archive after the stem, so that keeps the bytes equal.
    partial = scratch / f"{Path(name).stem}.partial"
    on_scratch(scratch)
    try:
        if not _create_like(partial, target):
            return False
        try:
            write(str(partial))
            sync(partial)
        except (OSError, RuntimeError) as error:
            if not _is_disk_full(error, partial):
                raise
            cramped.add(target)
            return False
        try:
            partial.replace(target)
        except OSError as error:
            if outage_code(error):
                raise
            with keeping_copy(name):  # the file is a mount point, as in a container
                shutil.copyfile(partial, target)
        return True
    finally:
        remove_tree(scratch)


@contextmanager
def keeping_copy(name: str) -> Iterator[None]:
    """Keep the content of a file safe while a `with` block overwrites it on a full disk.

    Raises:
        OSError: The quota is exceeded, and the write could only destroy the file.
    """
    target = Path(os.path.realpath(name))
    if not (target.is_file() and target.stat().st_size and os.access(target, os.R_OK | os.W_OK)):
        yield
        return
    shortage = _find_shortage(target.parent)
    if shortage is None and target not in cramped:
        yield
        return
    copy = _copy_aside(target)
    # Others may have exceeded the quota by more than truncating this file would free.
    if (
        shortage is not None
        and shortage.errno == errno.EDQUOT
        and not (copy and _can_rewrite(target))
    ):
        _remove_copy(copy)
        raise OSError(shortage.errno, f"{shortage.strerror}; the file is unchanged", name)
    try:
        yield
        sync(target)  # NFS reports an exceeded quota only now
    except BaseException:
        if copy is not None:
            _restore(copy, target)
        raise
    _remove_copy(copy)


def _find_shortage(folder: Path) -> OSError | None:
    """Return the error if not even a small file fits into a folder."""
    try:
        with tempfile.TemporaryFile(dir=folder, prefix=SCRATCH_PREFIX) as file:
            file.write(os.urandom(sharedfs.PAGE))
            file.flush()
            os.fsync(file.fileno())
    except OSError as error:
        if error.errno in _FULL:
            return error
    return None


def _can_rewrite(target: Path) -> bool:
    """Return whether the file system accepts a write that needs no further space."""
    try:
        with target.open("r+b", buffering=0) as file:
            os.pwrite(file.fileno(), file.read(1), 0)
            os.fsync(file.fileno())
    except OSError:
        return False
    return True


def _copy_aside(target: Path) -> Path | None:
    """Copy a file into a private temporary folder; return None if it does not fit there."""
    copy = None
    try:
        copy = Path(tempfile.mkdtemp(prefix=SCRATCH_PREFIX), target.name)
        return shutil.copyfile(target, copy)
    except OSError:
        _remove_copy(copy)
        return None


def _remove_copy(copy: Path | None) -> None:
    if copy is not None:
        remove_tree(copy.parent)


def _restore(copy: Path, target: Path) -> None:
    try:
        shutil.copyfile(copy, target)
        sync(target)
    except OSError:
        node = socket.gethostname()
        logger.warning(f"cannot restore {target}; fetch its previous content from {copy} on {node}")
    else:
        _remove_copy(copy)


def _can_replace(target: Path) -> bool:
    try:
        status = target.stat()
        disk = shutil.disk_usage(target.parent)
    except OSError:
        return False
    if not stat.S_ISREG(status.st_mode) or status.st_nlink != 1 or status.st_uid != os.geteuid():
        return False
    if not status.st_size:  # nothing can be lost, and `tempfile` may hold it open
        return False
    if disk.total and disk.free < status.st_size:
        cramped.add(target)
        return False
    return os.access(target, os.W_OK) and not _is_open(target)


def _is_open(target: Path) -> bool:
    """Return whether this process has a descriptor that would keep showing the old content."""
    for descriptor in Path("/proc/self/fd").glob("*"):
        with suppress(OSError):
            if descriptor.readlink() == target and descriptor.lstat().st_mode & stat.S_IWUSR:
                return True
    return False


@cache
def _remove_abandoned(folder: Path) -> None:
    for scratch in folder.glob(f"{SCRATCH_PREFIX}*"):
        if _has_died(scratch.name.removeprefix(SCRATCH_PREFIX)):
            remove_tree(scratch)


def _create_like(partial: Path, target: Path) -> bool:
    """Create an empty file with the group, mode and ACL of `target`; return whether that works."""
    try:
        partial.parent.mkdir(0o700, exist_ok=True)
        partial.touch()
        copy_permissions(target, partial)
        return read_permissions(partial) == read_permissions(target)
    except OSError:
        return False


def _is_disk_full(error: Exception, partial: Path) -> bool:
    if isinstance(error, OSError):
        return error.errno in _FULL
    try:  # PyTorch's error does not name its cause
        with partial.open("ab", buffering=_PROBE_BYTES) as file:
            file.write(os.urandom(_PROBE_BYTES))
        sync(partial)
    except OSError as cause:
        return cause.errno in _FULL
    return False
