"""Temporary arrays on disk. Each rank appends to its own file, and reads the files of all ranks."""

from __future__ import annotations

import math
import secrets
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.base.files import reading, remove_tree, sharedfs, writing
from mpidl.comm.context import Context, together
from mpidl.comm.nodes.handshake import confirm_shared
from mpidl.comm.signals import before_fatal_signal
from mpidl.data.storage.folder import create_unfinished
from mpidl.errors import DataError

ALIGNMENT = 64  # of each array in a file, as Arrow requires
MAPPED_BYTES = 1 << 16  # a larger array is memory-mapped, so that a slice reads only its pages
CHUNK_BYTES = 1 << 20  # encrypted at a time


class SpooledArray(msgspec.Struct, frozen=True, array_like=True):
    """The place of an array in the spool."""

    name: str
    rank: int
    offset: int
    dtype: str
    shape: tuple[int, ...]

    @property
    def nbytes(self) -> int:
        return math.prod(self.shape) * np.dtype(self.dtype).itemsize


class ArraySpool:
    """A folder of arrays. One thread writes; after all ranks have finished, any thread may read.

    Args:
        secret: An AES key that exists only in memory; empty for plaintext.
    """

    def __init__(self, folder: Path, rank: int, secret: bytes) -> None:
        self.folder = folder
        self.rank = rank
        self._cipher = None
        self._decrypted: dict[str, Callable[[SpooledArray], NDArray[np.uint8]]] = {}
        if secret:
            from mpidl.storage import ChunkCipher

            self._cipher = ChunkCipher((secret, b""))

    def _path(self, rank: int) -> Path:
        return self.folder / f"rank-{rank}.bin"

    def write(self, name: str, array: NDArray[Any]) -> SpooledArray:
        """Append an array to this rank's file."""
        content = np.ascontiguousarray(array).reshape(-1).view(np.uint8).data
        with writing(self.folder), open(self._path(self.rank), "ab") as file:
            file.write(bytes(-file.tell() % ALIGNMENT))
            offset = file.tell()
            if self._cipher is None:
                file.write(content)
            else:
                for start in range(0, len(content), CHUNK_BYTES):
                    chunk = content[start : start + CHUNK_BYTES]
                    file.writelines(self._cipher.encrypt(chunk, f"{self.rank}:{file.tell()}"))
        return SpooledArray(name, self.rank, offset, array.dtype.str, array.shape)

    def read(self, array: SpooledArray) -> NDArray[Any]:
        """Return an array, which the caller must not modify."""
        path = self._path(array.rank)
        with reading(path):
            if self._cipher is not None:
                # Two arrays of a name are kept, because --label-files reads two files in turn.
                decrypt = self._decrypted.setdefault(array.name, lru_cache(2)(self._decrypt))
                content = decrypt(array)
            elif array.nbytes > MAPPED_BYTES:
                content = np.asarray(np.memmap(path, np.uint8, "r", array.offset, array.nbytes))
            else:
                content = np.fromfile(path, np.uint8, array.nbytes, offset=array.offset)
        return content.view(array.dtype).reshape(array.shape)

    def _decrypt(self, array: SpooledArray) -> NDArray[np.uint8]:
        assert self._cipher is not None
        content = np.empty(array.nbytes, np.uint8)
        with open(self._path(array.rank), "rb") as file:
            file.seek(array.offset)
            for start in range(0, len(content), CHUNK_BYTES):
                chunk = content[start : start + CHUNK_BYTES]
                place = f"{array.rank}:{file.tell()}"
                ciphertext = file.read(len(chunk))
                plain = self._cipher.decrypt(ciphertext, file.read(self._cipher.SEAL_BYTES), place)
                if plain is None:
                    what = "this temporary file is damaged"
                    raise DataError(what, file=file.name, remedy="repeat the command")
                chunk[:] = np.frombuffer(plain, np.uint8)
        return content


@contextmanager
def open_spool(
    out: Path | None, context: Context | None, *, encrypts: bool
) -> Iterator[ArraySpool]:
    """Create a spool, and delete it after the `with` block. Entering is collective.

    The block must end with a collective call, after which no rank reads the spool.

    Args:
        out: The command's output, next to which the spool is created. Without an output, the
            spool is in TMPDIR, or for several nodes in the working directory.
    """
    rank = context.rank if context else 0
    if out is None and context is not None and context.local_size < context.size:
        out = Path("mpidl-open")
        confirm_shared(context, Path.cwd(), option="--open")

    def create() -> tuple[Path, bytes]:
        with writing(out or tempfile.gettempdir()):
            folder = create_unfinished(out.resolve()) if out else Path(tempfile.mkdtemp("-mpidl"))
            folder.chmod(0o700)
        return folder, secrets.token_bytes(32 if encrypts else 0)

    activity = "creating a temporary folder"
    folder, secret = context.on_root(create, activity, tuple[Path, bytes]) if context else create()
    # Any rank deletes it on a signal, since rank 0 may wait in MPI until it is killed.
    with before_fatal_signal(lambda: remove_tree(folder)):
        try:
            with together(context, activity):
                sharedfs.refresh(folder)
                spool = ArraySpool(folder, rank, secret)
            yield spool
        finally:
            if rank == 0:
                remove_tree(folder)
