"""The temporary files that hold the variable-size outputs of an incomplete prediction."""

from __future__ import annotations

import os
from pathlib import Path
from typing import IO

from mpidl.base.files import reading, remove_tree, sync
from mpidl.errors import DataError

Place = tuple[int, int, int]  # rank, offset and size in bytes


class PartFiles:
    """Temporary append-only files, one per rank, that hold a prediction's variable-size outputs.

    Their folder also holds the journals.

    Args:
        partial: The incomplete prediction file.
    """

    def __init__(self, partial: Path, rank: int) -> None:
        self.folder = partial.with_name(f"{partial.name}.parts")
        self._rank = rank
        self._file: IO[bytes] | None = None

    def append(self, data: bytes) -> Place:
        """Append data to this rank's file, keeping any data from an interrupted run."""
        if self._file is None:
            self._file = (self.folder / str(self._rank)).open("ab")
            sync(self.folder)
        offset = self._file.tell()
        self._file.write(data)
        return self._rank, offset, len(data)

    def sync(self) -> None:
        """Force the appended data to disk."""
        if self._file is not None:
            self._file.flush()
            os.fdatasync(self._file.fileno())

    def close(self) -> None:
        """Close this rank's file."""
        if self._file is not None:
            self._file.close()

    def read(self, rank: int, offset: int, size: int) -> bytes:
        """Return the data that `append` has written.

        Raises:
            DataError: The part file is missing or too short.
        """
        path = self.folder / str(rank)
        with reading(path):
            if not path.is_file() or not 0 <= offset <= offset + size <= path.stat().st_size:
                raise self.damaged()
            with path.open("rb") as file:
                file.seek(offset)
                return file.read(size)

    def damaged(self) -> DataError:
        """Return the error for part files that do not match the prediction file."""
        what = "the variable-size outputs of an interrupted prediction are missing or damaged"
        return DataError(what, file=self.folder, remedy="start again with --restart")

    def remove(self) -> None:
        """Delete the files of all ranks."""
        remove_tree(self.folder)
