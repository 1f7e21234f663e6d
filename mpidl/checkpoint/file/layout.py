"""The HDF5 file around the data of a checkpoint: datasets before them, metadata after them."""

from __future__ import annotations

import errno
import hashlib
import os
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Any

import msgspec
import numpy as np
from numpy.typing import NDArray

import mpidl
from mpidl.checkpoint.file.format import META, Meta, PartChecksum, compute_digest
from mpidl.checkpoint.snapshot.snapshot import ArrayPiece, Dataset
from mpidl.collectives.schedule import segments
from mpidl.data.storage import hdf5
from mpidl.files import reserve
from mpidl.storage import PLAINTEXT, Protection

BLOCK = 16 << 20  # bytes with a checksum of their own: what a rank must read to use some of them


def cut_blocks(pieces: Iterable[ArrayPiece]) -> Iterator[ArrayPiece]:
    """Pieces of at most `BLOCK` bytes."""
    for piece in pieces:
        most = BLOCK // piece.values.itemsize
        for start, stop in segments((piece.start, piece.stop), most):
            values = piece.values[start - piece.start : stop - piece.start]
            yield ArrayPiece(piece.dataset, start, values)


def write_pieces(
    path: Path, offsets: dict[str, int], pieces: list[ArrayPiece], local: str = ""
) -> list[PartChecksum]:
    """Write pieces into a file that has room for them, and force them to disk.

    Args:
        offsets: Where each dataset begins, in bytes.
        pieces: Contiguous host arrays; they are taken out of the list, which frees their memory.
        local: Folder of a fast disk that they move to before; "": they do not.

    Returns:
        Their checksums.

    Raises:
        OSError: A file system refuses.
    """
    blocks = list(cut_blocks(pieces))
    pieces.clear()
    if not local:
        return _write_blocks(path, offsets, blocks)
    with TemporaryFile(dir=local) as file:  # without a name: nothing is left of it after a crash
        copied = [(_append(file, block), block.values.dtype) for block in blocks]
        blocks.clear()
        file.seek(0)
        parts = _write_blocks(path, offsets, _read_back(file, copied))
    if parts != [part for part, _ in copied]:
        raise OSError(errno.EIO, f"the disk of {local} returns other data than were written")
    return parts


def _append(file: IO[bytes], block: ArrayPiece) -> PartChecksum:
    file.write(block.values.view(np.uint8).data)
    return PartChecksum(block.dataset, block.start, block.stop, compute_digest(block.values))


def _read_back(file: IO[bytes], copied: list[tuple[PartChecksum, Any]]) -> Iterator[ArrayPiece]:
    for part, dtype in copied:
        values = np.empty(part.stop - part.start, dtype)
        file.readinto(values.view(np.uint8).data)  # type: ignore[attr-defined]
        yield ArrayPiece(part.dataset, part.start, values)


def _write_blocks(
    path: Path, offsets: dict[str, int], blocks: Iterable[ArrayPiece]
) -> list[PartChecksum]:
    """Write blocks, while other threads compute their checksums and force them to disk."""
    parts: list[PartChecksum] = []
    file = os.open(path, os.O_WRONLY)
    try:
        with ThreadPoolExecutor(1) as checksums, ThreadPoolExecutor(1) as disk:
            flushed = disk.submit(os.fdatasync, file)
            for block in blocks:
                digest = checksums.submit(compute_digest, block.values)
                offset = offsets[block.dataset] + block.start * block.values.itemsize
                _write(file, block.values.view(np.uint8), offset)
                parts.append(PartChecksum(block.dataset, block.start, block.stop, digest.result()))
                if flushed.done():  # the disk is never idle while checksums are computed
                    flushed.result()
                    flushed = disk.submit(os.fdatasync, file)
            flushed.result()  # Linux tells an error once: `fsync` would not have it again
        if parts:
            os.fsync(file)
    finally:
        os.close(file)
    return parts


def _write(file: int, data: NDArray[np.uint8], offset: int) -> None:
    done = 0
    while done < data.size:
        done += os.pwrite(file, data[done:].data, offset + done)


# room for the metadata, which is reserved together with the data; and for each part more
META_BYTES, PART_BYTES = 1 << 16, 512


def lay_out(path: Path, datasets: dict[str, Dataset], ranks: int) -> dict[str, int]:
    """Create a file and reserve its blocks: a full disk is noticed here, not in mid-write.

    Returns:
        Where each dataset begins, in bytes; empty ones have no place.
    """
    with create(path, datasets) as file:
        found = {name: file[name].id.get_offset() for name in datasets}
    size = path.stat().st_size
    reserve(path, size + META_BYTES + PART_BYTES * (ranks * len(datasets) + size // BLOCK))
    return {name: offset for name, offset in found.items() if offset is not None}


def create(path: Path, datasets: dict[str, Dataset], protection: Protection = PLAINTEXT) -> Any:
    """An open HDF5 file with room for all datasets."""
    path.parent.mkdir(parents=True, exist_ok=True)
    file = hdf5.open_file(path, "w", seal=protection.create_key(), page_aligned=True)
    for name, one in datasets.items():
        properties = hdf5.early_allocation()
        file.create_dataset(name, (one.size,), np.dtype(one.dtype), dcpl=properties)
    return file


def add_meta(file: Any, meta: Meta) -> None:
    """Write the metadata, with the release that does, and their digest."""
    encoded = msgspec.json.encode(msgspec.structs.replace(meta, release=mpidl.__version__))
    file.create_dataset(META, data=np.frombuffer(encoded, np.uint8))
    file.attrs["meta_sha256"] = hashlib.sha256(encoded).hexdigest()


def add_metadata(path: Path, meta: Meta) -> None:
    """Add the metadata to a file that `lay_out` has made."""
    with hdf5.open_file(path, "r+") as file:
        add_meta(file, meta)
