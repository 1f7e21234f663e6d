"""Dataset locations: local folders, fsspec URLs, and the `[stage]` settings."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any, ClassVar, Protocol

import numpy as np
from numpy.typing import NDArray

from mpidl.base.extras import load_extra
from mpidl.base.files import read_error
from mpidl.errors import DataError, errno_of, unreadable
from mpidl.options import SET, NotNegativeNumber, Section


class StageConfig(Section, frozen=True):
    """Staging: copies datasets from a shared file system to node-local storage.

    Attributes:
        folder: Node-local folder for the copies, such as "$TMPDIR" or "/dev/shm/data". Each node
            expands environment variables itself. Empty disables staging.
        quota_gib: Maximum total size of the copies in GiB; the least recently used copies are
            evicted. 0 allows all free space.
    """

    NEEDS: ClassVar[dict[str, tuple[str, tuple[object, ...]]]] = {"quota_gib": ("folder", SET)}

    folder: str = ""
    quota_gib: NotNegativeNumber = 0.0


Bytes = NDArray[np.uint8]
_RANGE = 1 << 20  # bytes per range request; several requests run concurrently


class FileSource(Protocol):
    """Read access to the files in one folder."""

    def stat(self, name: str) -> tuple[int, int]:
        """Return a file's size in bytes and modification time in nanoseconds (0 if unknown).

        Raises:
            DataError: The file is missing or inaccessible.
        """

    def read_into(self, name: str, offset: int, out: Bytes) -> None:
        """Fill `out` with the bytes of a file from `offset` on.

        Raises:
            DataError: The read failed.
        """

    def close(self) -> None:
        """Close any file that is kept open between reads."""


class LocalSource:
    """A `FileSource` for a folder on a mounted file system.

    Not thread-safe: it keeps the last file open, so only one thread may read through it.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._open: tuple[str, int] = ("", -1)

    def stat(self, name: str) -> tuple[int, int]:
        path = self._folder / name
        try:
            status = path.stat()
        except OSError as error:
            raise read_error(error, path) from error
        return status.st_size, status.st_mtime_ns

    def read_into(self, name: str, offset: int, out: Bytes) -> None:
        path = self._folder / name
        try:
            if self._open[0] != name:
                self.close()
                self._open = (name, os.open(path, os.O_RDONLY))
            view = out.data
            while view:
                count = os.preadv(self._open[1], [view], offset)
                if not count:
                    raise _too_short(str(path), offset)
                view, offset = view[count:], offset + count
        except OSError as error:
            raise read_error(error, path) from error

    def close(self) -> None:
        """Close the file that was read last."""
        if self._open[0]:
            os.close(self._open[1])
            self._open = ("", -1)

    def __del__(self) -> None:
        self.close()


class RemoteSource:
    """A `FileSource` for a folder on a remote file system or an object store.

    Args:
        url: "s3://bucket/folder", "https://...", "hdfs://...", "ssh://...": see fsspec.

    Raises:
        PlatformError: fsspec, or what it needs for this protocol, is not installed.
        DataError: The URL cannot be used.
    """

    def __init__(self, url: str) -> None:
        fsspec = load_extra("fsspec", f"reading {url}")
        self._url = url.rstrip("/")
        try:
            self._files, self._root = fsspec.core.url_to_fs(self._url)
        except (ImportError, ValueError, OSError) as error:
            raise self._error("", error) from error

    def stat(self, name: str) -> tuple[int, int]:
        try:
            size = self._files.info(f"{self._root}/{name}")["size"]
        except Exception as error:  # each protocol has its own
            raise self._error(name, error) from error
        if size is None:
            raise self._error(name, ValueError("the server does not report the file size"))
        return int(size), 0

    def read_into(self, name: str, offset: int, out: Bytes) -> None:
        starts = list(range(offset, offset + len(out), _RANGE))
        stops = [min(start + _RANGE, offset + len(out)) for start in starts]
        path = f"{self._root}/{name}"
        try:
            parts: list[Any] = self._files.cat_ranges(
                [path] * len(starts), starts, stops, on_error="raise"
            )
        except Exception as error:  # each protocol has its own
            raise self._error(name, error) from error
        for start, stop, part in zip(starts, stops, parts, strict=True):
            if len(part) > stop - start:
                raise DataError(
                    "the server sent the whole file instead of the requested range",
                    file=f"{self._url}/{name}",
                    remedy="use a server that answers range requests, as nginx and Apache do "
                    "(python -m http.server does not)",
                )
            if len(part) < stop - start:
                raise _too_short(f"{self._url}/{name}", start + len(part))
            out[start - offset : stop - offset] = np.frombuffer(part, np.uint8)

    def close(self) -> None:
        """Do nothing: no file stays open between reads."""

    def _error(self, name: str, error: Exception) -> DataError:
        where, error = f"{self._url}/{name}", _reason(error)
        if isinstance(error, FileNotFoundError):
            return DataError(
                "does not exist on the remote storage", file=where, remedy="check the URL"
            )
        return unreadable(errno_of(error), where) or DataError(
            f"cannot be read: {type(error).__name__}: {error}",
            file=where,
            remedy="check the URL, your access to it, and that the packages that fsspec needs for "
            "this protocol are installed",
        )


def _reason(error: Exception) -> Exception:
    """Return the real cause of an fsspec error: fsspec reports HTTP failures as "not found"."""
    cause = error.__cause__
    refused = isinstance(cause, OSError) or getattr(cause, "status", 404) != 404
    return cause if refused and isinstance(cause, Exception) else error


def _too_short(where: str, at: int) -> DataError:
    return DataError(
        f"ends at byte {at:,}, but was longer when copying started",
        file=where,
        remedy="make sure that no program writes to the file during the copy, then restart",
    )


def is_remote(place: str) -> bool:
    """Return whether a dataset location is a URL."""
    return "://" in place


def has_secret(place: str) -> bool:
    """Return whether a URL contains a password, or a query string that may hold an access token."""
    return re.search(r"://([^/]*:[^/]*@|.*\?)", place) is not None


def open_file_source(place: str) -> FileSource:
    """Return the `FileSource` for a folder or URL."""
    return RemoteSource(place) if is_remote(place) else LocalSource(Path(place))
