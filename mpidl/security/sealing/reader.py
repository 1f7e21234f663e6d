"""Random-access reading of encrypted files. Each segment is authenticated before it is used."""

from __future__ import annotations

import hmac
import io
import os
from collections import OrderedDict
from collections.abc import Iterator
from pathlib import Path
from threading import Lock
from typing import Any

from mpidl.base.extras import load_extra
from mpidl.base.files import read_error
from mpidl.security.sealing.format import MAC, TAG, Header, damaged_file, decode_header
from mpidl.security.sealing.key_files import ACTIVITY, crypto
from mpidl.security.sealing.keys import FileKeys, keyring
from mpidl.storage.sealed import ROOM, Recipient, record_input
from mpidl.storage.sealed import NotAuthentic as NotAuthentic

MAX_CACHED = 16  # decrypted segments cached per file, for small reads
READ_BYTES = 4 << 20  # chunk size for reading a whole file
TOGETHER = 16  # segments that are read together: their ciphertext stays in the cache


class Cipher:
    """Encrypts and decrypts the segments of one file, releasing the GIL."""

    def __init__(self, header: Header, keys: FileKeys) -> None:
        self.header = header
        self.key = keys.segments
        self.prefixes = {segment.number: segment.prefix for segment in header.rewritten}
        self._aead = crypto("ciphers.aead").AESGCM(keys.segments)
        self._invalid = load_extra("cryptography.exceptions", ACTIVITY).InvalidTag

    def nonce(self, number: int) -> bytes:
        return self.header.nonce(number, self.prefixes.get(number, b""))

    def encrypt_into(self, number: int, data: Any, out: Any, nonce: bytes = b"") -> None:
        """Encrypt segment `number` into `out` (ciphertext and tag), with `nonce` if it is given."""
        self._aead.encrypt_into(nonce or self.nonce(number), data, self.header.identity, out)

    def decrypt_into(self, number: int, sealed: Any, out: Any) -> None:
        """Decrypt segment `number` (ciphertext and tag) into `out`.

        Raises:
            NotAuthentic: The segment was modified; `out` is then filled with zeros.
        """
        try:
            self._aead.decrypt_into(self.nonce(number), sealed, self.header.identity, out)
        except self._invalid as error:
            memory = memoryview(out).cast("B")  # `cryptography` decrypts before it authenticates
            memory[:] = bytes(len(memory))
            raise NotAuthentic(number) from error


class SealedFile(io.RawIOBase):
    """A read-only, seekable file object over the plaintext of an encrypted file.

    Several threads may call `read_into` at once. The file position (`seek`, `readinto`) belongs to
    one thread at a time; h5py's global lock ensures that for HDF5.

    Args:
        descriptor: An open descriptor of the file, which this object will close; -1 opens `path`.

    Attributes:
        size: Plaintext size in bytes.

    Raises:
        SecurityError: No available key decrypts the file.
        DataError: The file is damaged.
        UnreadableError: The file cannot be opened.
    """

    def __init__(self, path: Path | str, descriptor: int = -1) -> None:
        self.path = path
        self._file = descriptor
        self._cached: OrderedDict[int, bytearray] = OrderedDict()
        if descriptor < 0:
            try:
                self._file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            except OSError as error:
                raise read_error(error, path) from error
        try:
            self.header, self.keys = open_header(os.pread(self._file, ROOM, 0), path)
            stored = os.fstat(self._file).st_size
            if stored != self.header.stored:
                what = f"is truncated or extended: it has {stored:,} bytes, but "
                raise damaged_file(path, f"{what}{self.header.stored:,} are expected")
        except BaseException:
            self.close()
            raise
        self.cipher = Cipher(self.header, self.keys)
        self.size = self.header.size
        self._position = 0
        self._lock = Lock()
        self._bounce = bytearray(TOGETHER * (self.header.segment + TAG))
        self._bounce_lock = Lock()

    def read_into(self, memory: Any, offset: int) -> None:
        """Fill `memory` with the plaintext that starts at byte `offset`.

        Raises:
            NotAuthentic: A segment fails authentication.
            OSError: The range exceeds the file, or reading fails.
        """
        view, each = memoryview(memory).cast("B"), self.header.segment
        if offset < 0 or offset + len(view) > self.size:
            raise OSError(f"the file ends at byte {self.size}, before the end of the read")
        while view:
            number, within = divmod(offset, each)
            whole = 0 if within else self._whole_segments(number, len(view))
            if whole:
                count = min(whole * each, self.size - offset)
                self._decrypt(number, view[:count])
            else:
                segment = self._segment(number)
                count = min(len(view), len(segment) - within)
                view[:count] = memoryview(segment)[within : within + count]
            view, offset = view[count:], offset + count

    def _whole_segments(self, number: int, count: int) -> int:
        """Return how many whole segments (at most `TOGETHER`) a read of `count` bytes covers."""
        end = number * self.header.segment + count
        last = self.header.segments if end >= self.size else end // self.header.segment
        return min(last - number, TOGETHER)

    def _decrypt(self, number: int, out: memoryview) -> None:
        """Fill `out` with the plaintext of consecutive segments, starting at segment `number`."""
        each = self.header.segment
        count = -(-len(out) // each)
        # Reusing the buffer avoids page faults; a concurrent thread allocates a new one
        acquired = self._bounce_lock.acquire(blocking=False)
        try:
            room = self._bounce if acquired else bytearray(TOGETHER * (each + TAG))
            sealed = memoryview(room)[: len(out) + count * TAG]
            self._read_stored(number, sealed)
            for index in range(count):
                plain = out[index * each : (index + 1) * each]
                here = sealed[index * (each + TAG) :][: len(plain) + TAG]
                self.cipher.decrypt_into(number + index, here, plain)
        finally:
            if acquired:
                self._bounce_lock.release()

    def _read_stored(self, number: int, out: memoryview) -> None:
        """Fill `out` with ciphertext, starting at segment `number`."""
        offset = ROOM + number * (self.header.segment + TAG)
        while out:
            got = os.preadv(self._file, [out], offset)
            if not got:
                raise NotAuthentic(number)
            out, offset = out[got:], offset + got

    def _segment(self, number: int) -> bytearray:
        """Return the plaintext of a segment through an LRU cache."""
        with self._lock:
            segment = self._cached.get(number)
            if segment is not None:
                self._cached.move_to_end(number)
                return segment
        start = number * self.header.segment
        segment = bytearray(min(self.header.segment, self.size - start))
        self._decrypt(number, memoryview(segment))
        with self._lock:
            self._cached[number] = segment
            while len(self._cached) > MAX_CACHED:
                self._cached.popitem(last=False)
        return segment

    @property
    def descriptor(self) -> int:
        """Return the file descriptor of the encrypted file."""
        return self._file

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        base = (0, self._position, self.size)[whence]
        self._position = max(0, base + offset)
        return self._position

    def tell(self) -> int:
        return self._position

    def readinto(self, memory: Any) -> int:
        view = memoryview(memory).cast("B")
        count = max(0, min(len(view), self.size - self._position))
        self.read_into(view[:count], self._position)
        self._position += count
        return count

    def pieces(self) -> Iterator[memoryview]:
        """Yield the plaintext in chunks. Each chunk is valid only until the next is requested."""
        buffer = bytearray(min(READ_BYTES, self.size))
        for start in range(0, self.size, READ_BYTES):
            piece = memoryview(buffer)[: min(READ_BYTES, self.size - start)]
            self.read_into(piece, start)
            yield piece

    def close(self) -> None:
        if not self.closed:
            super().close()
            if self._file >= 0:
                os.close(self._file)
            self._cached.clear()


def open_header(stored: bytes, path: Path | str) -> tuple[Header, FileKeys]:
    """Authenticate the header in a file's first `ROOM` bytes; return it with the file's keys.

    Raises:
        SecurityError: No available key decrypts the file, or its header was rolled back.
        DataError: The header is damaged.
    """
    header, ring = decode_header(stored, path), keyring()
    keys = ring.unwrap(header, path)
    if not hmac.compare_digest(keys.mac(stored[:-MAC]), stored[-MAC:]):
        raise damaged_file(path, "its header is damaged")
    ring.check_generation(header, path)
    record_input(tuple(Recipient(entry.name, entry.key) for entry in header.recipients), path)
    return header, keys
