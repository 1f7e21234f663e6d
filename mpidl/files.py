"""Writes files so that they are complete or absent; tells unreadable files from damaged ones."""

from __future__ import annotations

import ctypes
import difflib
import errno
import os
import re
import socket
import stat
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import Any

from mpidl.errors import ConfigError, DataError, errno_of, os_remedy, os_words, strerror, unreadable

WRONG_PATH = (errno.EISDIR, errno.ENOTDIR, errno.ENAMETOOLONG, errno.ELOOP)
COPY = "copy the file again from where it was made, or create it again"
LARGEST_TOML = 4 << 20  # bytes
MOST_DOTS = 64  # in a name: the time that tomllib takes grows with their square
LONG_KEY = re.compile(rb"(?:\.\s*+[\w\"'-]++\s*+){%d}" % (MOST_DOTS + 1))


def node_folder(setting: str, key: str) -> Path:
    """A folder on a disk of this node, such as "$TMPDIR", which each node may have elsewhere.

    Args:
        setting: Its path, with variables of the environment.
        key: Key of the setting, for the message.

    Raises:
        ConfigError: A variable is not set on this node.
    """
    folder = os.path.expandvars(setting)
    if missing := re.search(r"\$\{?(\w+)", folder):
        raise ConfigError(
            f"the variable {missing[1]} is not set on node {socket.gethostname()}",
            where=f"{key} = {setting!r}",
            setting=key,
            remedy="name another folder, for example /tmp or /dev/shm",
        )
    return Path(folder).expanduser().absolute()


def is_own(folder: Path) -> bool:
    """Whether it is a folder, no link, that only this user can write to."""
    try:
        found = folder.lstat()
    except OSError:
        return False
    own = found.st_uid == os.geteuid() and not found.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    return stat.S_ISDIR(found.st_mode) and own


@contextmanager
def write_atomically(path: Path | str, *, durable: bool = True) -> Iterator[Path]:
    """A temporary path to write to, published as `path` at the end of the block.

    No reader ever sees half of a file, and an error in the block leaves nothing behind.

    Args:
        path: The final name.
        durable: Wait until the disk has it, which a power failure does not undo then.

    Raises:
        OSError: The file system refuses.
    """
    final = Path(path)
    partial = partial_path(final)
    try:
        yield partial
        if durable:
            publish(partial, final)
        else:
            partial.replace(final)
    except BaseException:
        with suppress(OSError):
            partial.unlink(missing_ok=True)
        raise


def write_file(path: Path | str, content: bytes | memoryview) -> None:
    """Write `content` to `path`, see `write_atomically`."""
    with write_atomically(path) as partial:
        partial.write_bytes(content)


def partial_path(path: Path) -> Path:
    """Where a file or folder is written before it is published."""
    return path.with_name(path.name + ".partial")


def publish(partial: Path, final: Path) -> None:
    """Force a complete file or folder to disk, and rename it to its final name.

    Raises:
        OSError: The file system refuses; `final` is as it was.
    """
    sync(partial)
    partial.replace(final)
    sync(final.parent)


def publish_new(partial: Path, final: Path) -> bool:
    """As `publish`, if there is no `final`, which is checked as it is made.

    Returns:
        Whether it was published; else both are as they were.

    Raises:
        OSError: The file system refuses.
    """
    sync(partial)
    try:
        os.link(partial, final)
    except FileExistsError:
        return False
    except OSError as error:
        if error.errno not in (errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS, errno.EMLINK):
            raise
        if final.exists():  # a file system without links: what is made just now is replaced
            return False
        partial.replace(final)
    else:
        partial.unlink()
    sync(final.parent)
    return True


def sync(path: Path) -> None:
    """Force a file, or the entries of a folder, to disk."""
    handle = os.open(path, os.O_RDONLY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)


def check_folder(path: Path) -> None:
    """Refuse a path that cannot be a new file, before any work.

    Raises:
        ConfigError: It is a folder, or its folder does not exist or is read-only.
    """
    if path.is_dir():
        raise ConfigError("is a folder", file=path, remedy="name a file in it")
    parent = path.absolute().parent
    if not parent.is_dir():
        raise ConfigError("its folder does not exist", file=path, remedy="make the folder first")
    if not os.access(parent, os.W_OK | os.X_OK):
        raise ConfigError(
            "its folder cannot be written to", file=path, remedy="name a file elsewhere"
        )


def refuse_existing(path: Path, *, overwrite: bool, option: str = "--out") -> None:
    """Refuse to replace a file, before any work, unless the user says so.

    Args:
        path: The file that is to be written.
        option: What names the file.
    """
    if path.exists() and not overwrite:
        remedy = f"choose another {option}, or add --overwrite"
        flag = option if option.startswith("--") else ""  # else a positional argument
        raise ConfigError("exists already", file=path, option=flag, remedy=remedy)


def reserve(path: Path | str, size: int) -> None:
    """Allocate `size` bytes of disk for a file, where the file system can; it is at least as long.

    Raises:
        OSError: The disk is full.
    """
    with open(path, "rb+") as file:
        if size and _allocates(file.fileno()):
            os.posix_fallocate(file.fileno(), 0, size)
        elif os.fstat(file.fileno()).st_size < size:
            os.ftruncate(file.fileno(), size)


def _allocates(descriptor: int) -> bool:
    """Whether the file system allocates blocks by itself, as NFS does from version 4.2 on.

    Elsewhere posix_fallocate would write into each block of the file: a whole checkpoint.
    """
    call = getattr(ctypes.CDLL(None, use_errno=True), "fallocate", None)
    if call is None:
        return hasattr(os, "posix_fallocate")
    failed = call(descriptor, 0, ctypes.c_int64(0), ctypes.c_int64(1)) != 0
    return not (failed and ctypes.get_errno() in (errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS))


def meant(path: Path) -> str:
    """For a path that does not exist, the question whether a similar name beside it is meant."""
    if path.exists() or not path.name:
        return ""
    with suppress(OSError):
        beside = {one.name: one for one in islice(path.parent.iterdir(), 1000)}
        if spaced := [one for one in beside if one.startswith(f"{path.name} ")]:
            return f"names with spaces need quotes: {str(beside[spaced[0]])!r}"
        if close := difflib.get_close_matches(path.name, beside, 1, cutoff=0.75):
            return f"did you mean {str(beside[close[0]])!r}?"
    return ""


def read_toml(path: Path | str, where: str = "") -> dict[str, Any]:
    """The tree of a TOML file that people write.

    Args:
        where: What messages call it, if it is not its path.

    Raises:
        ConfigError: It cannot be read, or is no TOML.
    """
    try:
        with Path(path).open("rb") as file:
            raw = file.read(LARGEST_TOML + 1)  # a device may have no end
        if len(raw) > LARGEST_TOML or LONG_KEY.search(raw):
            what = f"is not a file of settings: it has more than {LARGEST_TOML >> 20} MiB"
            if len(raw) <= LARGEST_TOML:
                what = f"is not a file of settings: a name in it has more than {MOST_DOTS} dots"
            raise ConfigError(
                what, where=where or str(path), file=path, remedy="name the right file"
            )
        return tomllib.loads(raw.decode("utf-8-sig"))
    except OSError as error:
        remedy = meant(Path(path)) or os_remedy(error.errno or 0)
        what = f"cannot be read: {error.strerror}"
        raise ConfigError(what, where=where or str(path), file=path, remedy=remedy) from error
    # also for text that is no UTF-8, and for numbers with thousands of digits
    except (ValueError, RecursionError) as error:
        what = f"is not valid TOML: {error}"
        remedy = _correct(str(error), raw)
        raise ConfigError(what, where=where or str(path), file=path, remedy=remedy) from error


def _correct(error: str, raw: bytes) -> str:
    """What to do about a file that is no TOML: the line with quotes, where it lacks them."""
    place = re.search(r"\(at line (\d+)", error)
    lines = raw.decode("utf-8-sig", "replace").splitlines()
    if place is None or int(place[1]) > len(lines):
        return "correct that line"
    line = lines[int(place[1]) - 1].strip()[:100]
    bare = re.fullmatch(r"([\w.-]+)\s*=\s*([^\s\"'\[{#=][^\"'#=]*?)\s*", line)
    if bare and not bare[2][0].isdigit():
        return f'texts need quotes: {bare[1]} = "{bare[2]}"'
    return f"correct that line: {line}"


@contextmanager
def reading(path: Path | str, remedy: str = COPY) -> Iterator[None]:
    """Turn errors of reading a file in this block into our own.

    Args:
        remedy: Where it is damaged.

    Raises:
        UnreadableError: It is out of reach now.
        DataError: It is missing or damaged.
    """
    try:
        yield
    except (OSError, RuntimeError, KeyError) as error:  # h5py raises all three
        raise read_error(error, path, remedy) from error


@contextmanager
def writing(path: Path | str) -> Iterator[None]:
    """Turn errors of the operating system in writing a file in this block into our own.

    Raises:
        DataError: It cannot be written; also where HDF5 hides the error in its text.
    """
    try:
        yield
    except (OSError, RuntimeError) as error:
        code = errno_of(error)
        if not code:
            raise
        raise DataError(
            f"cannot be written: {strerror(code)}", file=path, remedy=os_remedy(code)
        ) from error


def read_error(error: Exception, path: Path | str, remedy: str = COPY) -> DataError:
    """The error of mpidl for `error`, which was raised while reading `path`.

    Args:
        error: From Python or HDF5.
        remedy: Where it is damaged.
    """
    code, where = errno_of(error), str(path)
    if code == errno.ENOENT:
        remedy = meant(Path(path)) or "check the path"
        return DataError("the file does not exist", file=where, remedy=remedy)
    if code in WRONG_PATH:
        return DataError(f"cannot be opened: {strerror(code)}", file=where, remedy=os_remedy(code))
    return unreadable(code, where) or DataError(
        f"is damaged: {os_words(error)}", file=where, remedy=remedy
    )
