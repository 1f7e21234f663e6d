"""Files: atomic writes, TOML, I/O errors, paths in settings, shared file systems and locks."""

from __future__ import annotations

import ctypes
import difflib
import errno
import functools
import json
import os
import re
import shutil
import socket
import stat
import textwrap
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import date, time
from itertools import islice
from pathlib import Path
from typing import Any

from mpidl.base.files.permissions import create_private, keep_permissions
from mpidl.base.installed import locate_pages
from mpidl.base.log import logger
from mpidl.base.messages import MessageText
from mpidl.errors import (
    ConfigError,
    DataError,
    UnreadableError,
    errno_of,
    os_remedy,
    os_words,
    outage_code,
    strerror,
    unreadable,
)

COLUMNS = 100
REMOVAL_ATTEMPTS = 10


def read_value(text: str) -> Any:
    """Parse a command-line value as TOML, also accepting unquoted strings and floats like .5."""
    if re.fullmatch(r"[+-]?(\d+\.|\.\d+)", text):
        return float(text)
    try:
        value = tomllib.loads(f"value = {text}")["value"]
    except (ValueError, RecursionError):
        return text
    return text if isinstance(value, (date, time)) else value


def write_key(key: str) -> str:
    """Format one part of a TOML key, with quotes if it needs them."""
    return key if re.fullmatch(r"[A-Za-z0-9_-]+", key) else write_value(key)


def write_value(value: Any) -> str:
    """Format a number, string, list or table as single-line TOML."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, str):
        # JSON's escapes are TOML's, but for the one control character that JSON leaves as it is
        return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
    if isinstance(value, dict):
        inner = ", ".join(f"{write_key(key)} = {write_value(item)}" for key, item in value.items())
        return f"{{ {inner} }}" if inner else "{}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(write_value(item) for item in value)}]"
    return repr(value)


def write_comment(text: str) -> list[str]:
    """Wrap text as comment lines, replacing non-printable characters with "?"."""
    shown = "".join(letter if letter.isprintable() else "?" for letter in locate_pages(text))
    return textwrap.wrap(
        shown,
        COLUMNS,
        initial_indent="# ",
        subsequent_indent="#   ",
        break_on_hyphens=False,
        break_long_words=False,
    )


WRONG_PATH = (errno.EISDIR, errno.ENOTDIR, errno.ENAMETOOLONG, errno.ELOOP)
COPY = "copy the file again from where it was made, or create it again"
LARGEST_TOML = 4 << 20  # bytes
MAX_DOTS = 64  # in a name: the time that tomllib takes grows with their square
LONG_KEY = re.compile(rb"(?:\.\s*+[\w\"'-]++\s*+){%d}" % (MAX_DOTS + 1))


def node_folder(setting: str, key: str) -> Path:
    """Expand a node-local directory such as "$TMPDIR" with this node's environment.

    Args:
        setting: The path, which may contain environment variables.
        key: Name of the setting, for the error message.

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
    """Return whether a path is a directory (not a symlink) that only this user can write to."""
    try:
        status = folder.lstat()
    except OSError:
        return False
    is_private = status.st_uid == os.geteuid() and not status.st_mode & (
        stat.S_IWGRP | stat.S_IWOTH
    )
    return stat.S_ISDIR(status.st_mode) and is_private


@contextmanager
def write_atomically(
    path: Path | str, *, durable: bool = True, mode: int | None = None
) -> Iterator[Path]:
    """Yield a temporary path, and rename it to `path` at the end of the block.

    Readers never see a partial file. If the block raises, the temporary file is removed. A file
    that is replaced keeps its permissions.

    Args:
        durable: Call fsync, so that the file survives a power failure.
        mode: The file's mode, whatever the umask and the replaced file are; 0o600 for a secret.
    """
    final = Path(path)
    partial = partial_path(final)
    try:
        if mode is None:
            prepare_partial(final)
        else:
            create_private(partial)
        yield partial
        if durable:
            publish(partial, final, mode=mode)
        else:
            replace_path(partial, final, mode)
    except BaseException:
        with suppress(OSError):
            partial.unlink(missing_ok=True)
        raise


def write_file(path: Path | str, content: bytes | memoryview, *, mode: int | None = None) -> None:
    """Write `content` to `path`, see `write_atomically`."""
    with write_atomically(path, mode=mode) as partial:
        partial.write_bytes(content)


def prepare_partial(final: Path) -> Path:
    """Return `partial_path`. If `final` exists, create that file, for its owner only."""
    partial = partial_path(final)
    if final.is_file():
        create_private(partial)
    return partial


def replace_path(partial: Path, final: Path, mode: int | None = None) -> None:
    """Rename a file or folder, with `mode` or else the permissions of what it replaces."""
    if mode is None:
        keep_permissions(final, partial)
    elif stat.S_IMODE(partial.stat().st_mode) != mode:
        with suppress(PermissionError):  # a file system without modes
            partial.chmod(mode)
    partial.replace(final)


def partial_path(path: Path) -> Path:
    """Return the temporary path used while `path` is being written."""
    return path.with_name(path.name + ".partial")


def publish(
    partial: Path, final: Path, *, is_repeatable: bool = True, mode: int | None = None
) -> None:
    """Fsync a complete file, or a directory with its content, and rename it by `replace_path`.

    Args:
        is_repeatable: Whether the caller can write the file again if it exists. If not, an outage
            after the rename is only a warning.
    """
    sync_tree(partial)
    replace_path(partial, final, mode)
    with _after_naming(final, is_repeatable):
        sync(final.parent)


@contextmanager
def _after_naming(final: Path, is_repeatable: bool) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if is_repeatable or not outage_code(error):
            raise
        logger.warning(f"{final} is complete, but its folder was not synced: {error.strerror}")


def publish_new(partial: Path, final: Path, *, is_repeatable: bool = True) -> bool:
    """Rename `partial` to `final` like `publish`, unless `final` exists. Return whether it did."""
    sync(partial)
    try:
        os.link(partial, final)
    except FileExistsError:
        return False
    except OSError as error:
        if error.errno not in (errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS, errno.EMLINK):
            raise
        if final.exists():  # no hard links here, so the check and the rename are not atomic
            return False
        partial.replace(final)
    with _after_naming(final, is_repeatable):
        partial.unlink(missing_ok=True)
        sync(final.parent)
    return True


def sync(path: Path) -> None:
    """Fsync a file or directory."""
    handle = os.open(path, os.O_RDONLY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)


def sync_tree(path: Path) -> None:
    """Fsync a file, or a directory and all that it contains. Symbolic links in it are skipped."""
    if path.is_dir():
        for child in path.iterdir():
            if not child.is_symlink():
                sync_tree(child)
    sync(path)


def remove_tree(path: Path | str) -> None:
    """Delete as much of a directory as possible, without raising an error.

    `shutil.rmtree` raises despite `ignore_errors` if another host deletes a subdirectory that it
    has just opened. The next attempt continues with what is left.
    """
    for _ in range(REMOVAL_ATTEMPTS):
        with suppress(OSError):
            shutil.rmtree(path, ignore_errors=True)
            return


def check_folder(path: Path) -> None:
    """Check that a file can be created at `path`.

    Raises:
        ConfigError: The path is a directory, or its parent is missing or read-only.
    """
    if path.is_dir():
        raise ConfigError(
            "expected a file, but this is a folder", file=path, remedy="name a file in it"
        )
    parent = path.absolute().parent
    if not parent.is_dir():
        raise ConfigError(
            "the parent folder does not exist", file=path, remedy="make the folder first"
        )
    if not os.access(parent, os.W_OK | os.X_OK):
        raise ConfigError(
            "the parent folder cannot be written to", file=path, remedy="name a file elsewhere"
        )


def refuse_existing(path: Path, *, overwrite: bool, option: str = "--out") -> None:
    """Raise ConfigError if `path` exists and `overwrite` is false.

    Args:
        option: The command-line option that gave the path, for the error message.
    """
    if path.exists() and not overwrite:
        remedy = f"choose another {option}, or add --overwrite"
        flag = option if option.startswith("--") else ""  # else a positional argument
        raise ConfigError("exists already", file=path, option=flag, remedy=remedy)


def reserve(path: Path | str, size: int) -> None:
    """Extend a file to at least `size` bytes, preallocating disk space if that is supported.

    Raises:
        OSError: The disk is full.
    """
    with open(path, "rb+") as file:
        if size and _allocates(file.fileno()):
            os.posix_fallocate(file.fileno(), 0, size)
        elif os.fstat(file.fileno()).st_size < size:
            os.ftruncate(file.fileno(), size)


def _allocates(descriptor: int) -> bool:
    """Return whether the file system supports fallocate natively, as NFS 4.2 and later do.

    Without native support, posix_fallocate writes to every block, which is slow.
    """
    call = getattr(ctypes.CDLL(None, use_errno=True), "fallocate", None)
    if call is None:
        return hasattr(os, "posix_fallocate")
    failed = call(descriptor, 0, ctypes.c_int64(0), ctypes.c_int64(1)) != 0
    return not (failed and ctypes.get_errno() in (errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS))


def meant(path: Path) -> str:
    """Return a "did you mean" hint for a missing path with a similarly named sibling, or ""."""
    if path.exists() or not path.name:
        return ""
    with suppress(OSError):
        siblings = {entry.name: entry for entry in islice(path.parent.iterdir(), 1000)}
        if spaced := [entry for entry in siblings if entry.startswith(f"{path.name} ")]:
            return f"names with spaces need quotes: {str(siblings[spaced[0]])!r}"
        if close := difflib.get_close_matches(path.name, siblings, 1, cutoff=0.75):
            return f"did you mean {str(siblings[close[0]])!r}?"
    return ""


def read_toml(path: Path | str, where: str = "") -> dict[str, Any]:
    """Parse a TOML file, with limits on its size and key depth.

    Args:
        where: Name of the file in error messages; by default its path.

    Raises:
        ConfigError: The file is unreadable or is not valid TOML.
    """
    invalid = functools.partial(ConfigError, where=where or str(path), file=path)
    try:
        with Path(path).open("rb") as file:
            raw = file.read(LARGEST_TOML + 1)  # a device may have no end
    except OSError as error:
        remedy = meant(Path(path)) or os_remedy(error.errno or 0)
        raise invalid(f"cannot be read: {error.strerror}", remedy=remedy) from error
    if len(raw) > LARGEST_TOML or LONG_KEY.search(raw):
        why = f"it has more than {LARGEST_TOML >> 20} MiB"
        if len(raw) <= LARGEST_TOML:
            why = f"a name in it has more than {MAX_DOTS} dots"
        raise invalid(f"is not a file of settings: {why}", remedy="name the right file")
    try:
        return tomllib.loads(raw.decode("utf-8-sig"))
    except (ValueError, RecursionError) as error:  # also invalid UTF-8, and very long numbers
        raise invalid(f"is not valid TOML: {error}", remedy=_correct(str(error), raw)) from error


def _correct(error: str, raw: bytes) -> str:
    """Return the remedy for a TOML syntax error, suggesting quotes if they are missing."""
    place = re.search(r"\(at line (\d+)", error)
    lines = raw.decode("utf-8-sig", "replace").splitlines()
    if place is None or int(place[1]) > len(lines):
        return "correct that line"
    line = lines[int(place[1]) - 1].strip()[:100]
    bare = re.fullmatch(r"([\w.-]+)\s*=\s*([^\s\"'\[{#=][^\"'#=]*?)\s*", line)
    if bare and not bare[2][0].isdigit():
        return f'strings need quotes: {bare[1]} = "{bare[2]}"'
    return f"correct that line: {line}"


@contextmanager
def reading(path: Path | str, remedy: str = COPY) -> Iterator[None]:
    """Convert errors raised while reading `path` in this block to mpidl errors.

    Args:
        remedy: The remedy if the file is corrupt.

    Raises:
        UnreadableError: The file is currently inaccessible.
        DataError: The file is missing or corrupt.
    """
    try:
        yield
    except (OSError, RuntimeError, KeyError) as error:  # h5py raises all three
        raise read_error(error, path, remedy) from error


@contextmanager
def writing(path: Path | str) -> Iterator[None]:
    """Convert OS errors to DataError in a `with` block that writes `path`, also through HDF5."""
    try:
        yield
    except (OSError, RuntimeError) as error:
        code = errno_of(error)
        if not code:
            raise
        raise DataError(
            f"cannot be written: {strerror(code)}", file=path, remedy=os_remedy(code)
        ) from error


def check_file_size(path: Path, size: int, limit: int) -> None:
    """Raise `DataError` if a file that is held in memory has more than `limit` bytes."""
    if size > limit:
        what = f"must have at most {limit:,} bytes, but has {size:,}"
        remedy = "copy the file again if it is damaged; otherwise split the dataset"
        raise DataError(what, file=path, remedy=remedy)


def read_limited(path: Path, limit: int) -> bytes:
    """Return the bytes of a file after `check_file_size`. Raises OSError if it is unreadable."""
    with path.open("rb") as file:
        size = os.fstat(file.fileno()).st_size
        check_file_size(path, size, limit)
        return file.read(size)  # a device has no size and may have no end


def read_error(error: Exception, path: Path | str, remedy: str = COPY) -> DataError:
    """Convert a Python or HDF5 error from reading `path` to a DataError.

    Args:
        remedy: The remedy if the file is corrupt.
    """
    code, where = errno_of(error), str(path)
    if code == errno.ENOENT:
        remedy = meant(Path(path)) or "check the path"
        return DataError("the file does not exist", file=where, remedy=remedy)
    if code in WRONG_PATH:
        return DataError(f"cannot be opened: {strerror(code)}", file=where, remedy=os_remedy(code))
    if code == errno.EINVAL:  # of the file system, or of a seek to an offset that the file gives
        what = f"cannot be read: {os_words(error)}"
        remedy = MessageText("try again; if that fails, ", remedy)
        return UnreadableError(what, file=where, remedy=remedy)
    return unreadable(code, where) or DataError(
        f"is damaged: {os_words(error)}", file=where, remedy=remedy
    )
