"""Writes encrypted files with random access. No plaintext ever reaches the disk.

A segment stays in memory until it is completely written, and is then encrypted once. The last
segment and the first, which HDF5 rewrites on close, stay in memory until the end. Writing to a
segment that is already on disk decrypts it and re-encrypts it with a new nonce prefix. The header
is written last, so an unfinished file cannot be opened.

`ChunkCipher` encrypts the chunks of a file that several ranks fill in any order.
"""

from __future__ import annotations

import os
import secrets
from collections import OrderedDict
from pathlib import Path
from typing import Any

import msgspec

from mpidl.base.extras import load_extra
from mpidl.security.sealing.format import MAX_REWRITTEN, PREFIX, ROOM, TAG, Header, Rewritten
from mpidl.security.sealing.key_files import ACTIVITY, crypto
from mpidl.security.sealing.keys import FileKeys, SealingKey
from mpidl.security.sealing.reader import Cipher, open_header

NONCE = 12  # bytes


class ChunkCipher:
    """AES-256-GCM with a random nonce for each chunk. Ciphertext is as long as plaintext.

    Args:
        secret: The AES key and the file's random id, as returned by `open_secret`.
    """

    SEAL_BYTES = NONCE + TAG  # stored apart from the ciphertext

    def __init__(self, secret: tuple[bytes, bytes]) -> None:
        self._aead = crypto("ciphers.aead").AESGCM(secret[0])
        self._identity = secret[1]

    @staticmethod
    def create_header(key: SealingKey) -> bytes:
        """Generate a new file key, and return a header from which the recipients can decrypt it."""
        return ChunkCipher.create(key)[0]

    @staticmethod
    def create(key: SealingKey) -> tuple[bytes, ChunkCipher]:
        """Return a header as `create_header` does, and its cipher, without decrypting anything."""
        header, keys = new_header(key)
        return keys.authenticated(header), ChunkCipher((keys.segments, header.identity))

    @staticmethod
    def open_secret(stored: bytes, path: Path) -> tuple[tuple[bytes, bytes], set[bytes]]:
        """Decrypt a file header; return (AES key, file id) and the recipients' public keys."""
        header, keys = open_header(stored, path)
        return (keys.segments, header.identity), {wrapped.key for wrapped in header.recipients}

    def encrypt(self, plain: memoryview, place: str) -> tuple[memoryview, bytes]:
        """Encrypt the chunk at position `place`; return the ciphertext, and nonce plus tag."""
        nonce = os.urandom(NONCE)
        sealed = memoryview(self._aead.encrypt(nonce, plain, self._identity + place.encode()))
        return sealed[:-TAG], nonce + bytes(sealed[-TAG:])

    def decrypt(self, ciphertext: bytes, seal: bytes, place: str) -> bytes | None:
        """Return the plaintext, or None if the chunk is not authentic."""
        invalid = load_extra("cryptography.exceptions", ACTIVITY).InvalidTag
        bound = self._identity + place.encode()
        try:
            plain: bytes = self._aead.decrypt(seal[:NONCE], ciphertext + seal[NONCE:], bound)
        except invalid:
            return None
        return plain


MAX_PARTIAL = 4096  # segments in memory: 64 MiB
TOGETHER = 64  # segments of one write to the disk


class _Segment:
    """A plaintext segment in memory, and the byte ranges written so far."""

    def __init__(self, room: int) -> None:
        self.data = bytearray(room)
        self.ranges: list[tuple[int, int]] = []  # sorted and disjoint

    def write(self, start: int, data: memoryview) -> None:
        stop = start + len(data)
        self.data[start:stop] = data
        apart = [(low, high) for low, high in self.ranges if high < start or low > stop]
        joined = [(low, high) for low, high in self.ranges if not (high < start or low > stop)]
        low, high = min([start, *(r[0] for r in joined)]), max([stop, *(r[1] for r in joined)])
        self.ranges = sorted([*apart, (low, high)])

    @property
    def is_full(self) -> bool:
        return self.ranges == [(0, len(self.data))]


def new_header(envelope: SealingKey) -> tuple[Header, FileKeys]:
    """Return the header of a new, empty file, and the file's keys."""
    data = secrets.token_bytes(32)
    header = Header(
        size=0,
        identity=secrets.token_bytes(32),
        salt=secrets.token_bytes(32),
        prefix=secrets.token_bytes(PREFIX),
        generation=1,
        data_key=envelope.wrap(data),
        recipients=envelope.recipients,
    )
    return header, FileKeys.derive(data, header)


class SealedWriter:
    """An encrypted file being written, with positioned reads and writes of its plaintext.

    Call `start`, then `write` in any order, then `finish` and `close`. I/O errors raise OSError.

    Attributes:
        size: Current plaintext size in bytes.
    """

    def __init__(self, path: Path | str, envelope: SealingKey) -> None:
        self.path = path
        self.size = 0
        self._header, self._keys = new_header(envelope)
        self._segment_bytes: int = self._header.segment
        self._cipher = Cipher(self._header, self._keys)
        self._open: OrderedDict[int, _Segment] = OrderedDict()  # in memory
        self._stored: set[int] = set()  # on disk
        self._prefixes = self._cipher.prefixes
        self._bounce = bytearray(TOGETHER * (self._segment_bytes + TAG))
        self.file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o666)

    def start(self) -> None:
        """Empty the file."""
        os.ftruncate(self.file, 0)
        os.ftruncate(self.file, ROOM)

    def write(self, data: Any, offset: int) -> None:
        """Write all of `data` at a plaintext offset."""
        view = memoryview(data).cast("B")
        touched = {self._last}
        self.size = max(self.size, offset + len(view))
        while view:
            number, within = divmod(offset, self._segment_bytes)
            whole = 0 if within else self._count_direct(number, len(view) // self._segment_bytes)
            if whole:
                count = whole * self._segment_bytes
                self._seal(number, view[:count])
            else:
                count = min(len(view), self._segment_bytes - within)
                self._in_memory(number).write(within, view[:count])
                touched.add(number)
            view, offset = view[count:], offset + count
        self._evict(touched)

    def _count_direct(self, number: int, most: int) -> int:
        """Return how many segments, starting at `number`, can be encrypted and written immediately.

        The count stops at a segment that must be buffered in memory: the first or last segment of
        the file, or a segment that was written before.
        """
        count, last = 0, self._last
        while count < min(most, TOGETHER):
            here = number + count
            if here == 0 or here >= last or here in self._open or here in self._stored:
                break
            count += 1
        return count

    @property
    def _last(self) -> int:
        return max(0, -(-self.size // self._segment_bytes) - 1)

    def _in_memory(self, number: int) -> _Segment:
        """Return a segment in memory, loading it if it is on disk."""
        segment = self._open.get(number)
        if segment is None:
            segment = self._open[number] = _Segment(self._segment_bytes)
            if number in self._stored:
                self._load(number, segment)
        self._open.move_to_end(number)
        return segment

    def _load(self, number: int, segment: _Segment) -> None:
        """Decrypt a segment from disk, and assign it a new nonce prefix for its next write."""
        stored = os.pread(self.file, self._segment_bytes + TAG, self._offset(number))
        self._cipher.decrypt_into(number, stored, memoryview(segment.data))
        segment.ranges = [(0, self._segment_bytes)]
        self._stored.discard(number)
        self._prefixes[number] = secrets.token_bytes(PREFIX)
        if len(self._prefixes) > MAX_REWRITTEN:
            raise OSError(f"more than {MAX_REWRITTEN} segments were written again")

    def _offset(self, number: int) -> int:
        return ROOM + number * (self._segment_bytes + TAG)

    def _evict(self, touched: set[int]) -> None:
        """Write the `touched` segments that are full to disk, and the oldest if too many are
        buffered.
        """
        kept = {0, self._last}
        free = [n for n in touched - kept if n in self._open and self._open[n].is_full]
        excess = len(self._open) - len(free) - MAX_PARTIAL
        if excess > 0:
            free += [n for n in self._open if n not in kept and n not in free][:excess]
        for number in free:
            self._seal(number, memoryview(self._open.pop(number).data))

    def _seal(self, number: int, data: memoryview, last: bytes = b"") -> None:
        """Encrypt and write consecutive segments, starting with segment `number`.

        Args:
            last: The nonce to use if this is the file's final segment.
        """
        each = self._segment_bytes
        out, count = memoryview(self._bounce), -(-len(data) // each)
        for index in range(count):
            start = index * (each + TAG)
            plain = data[index * each : (index + 1) * each]
            sealed = out[start : start + len(plain) + TAG]
            self._cipher.encrypt_into(number + index, plain, sealed, last)
        try:
            self._put(out[: len(data) + count * TAG], self._offset(number))
        except BaseException:
            # Part of the ciphertext may be on disk, so a retry must not reuse these nonces
            for here in range(number, number + count):
                self._prefixes[here] = secrets.token_bytes(PREFIX)
            raise
        self._stored.update(range(number, number + count))

    def _put(self, data: Any, offset: int) -> None:
        rest = memoryview(data)
        while rest:
            count = os.pwrite(self.file, rest, offset)
            rest, offset = rest[count:], offset + count

    def read_into(self, memory: Any, offset: int) -> int:
        """Read plaintext into `memory`, stopping at the end of the file; return the byte count."""
        view = memoryview(memory).cast("B")[: max(0, self.size - offset)]
        done = 0
        while done < len(view):
            number, within = divmod(offset + done, self._segment_bytes)
            count = min(len(view) - done, self._segment_bytes - within)
            data: Any = bytes(self._segment_bytes)
            if number in self._open:
                data = self._open[number].data
            elif number in self._stored:
                stored = os.pread(self.file, self._segment_bytes + TAG, self._offset(number))
                data = bytearray(self._segment_bytes)
                self._cipher.decrypt_into(number, stored, memoryview(data))
            view[done : done + count] = memoryview(data)[within : within + count]
            done += count
        return len(view)

    def truncate(self, size: int) -> None:
        """Set the size of the plaintext; new bytes are zeros."""
        if size < self.size:
            number, within = divmod(size, self._segment_bytes)
            if within:
                segment = self._in_memory(number)
                segment.data[within:] = bytes(self._segment_bytes - within)
            beyond = number + bool(within)
            for other in [n for n in self._open if n >= beyond]:
                del self._open[other]
            for other in [n for n in self._stored if n >= beyond]:
                self._stored.discard(other)
                self._prefixes[other] = secrets.token_bytes(PREFIX)  # avoid nonce reuse
        self.size = size

    def finish(self) -> None:
        """Encrypt the remaining segments and write the header, which makes the file readable."""
        header = msgspec.structs.replace(self._header, size=self.size)
        count = header.segments
        for number in range(count):
            if number in self._stored and number != count - 1:
                continue
            data = memoryview(self._in_memory(number).data)
            length = min(self._segment_bytes, self.size - number * self._segment_bytes)
            last = header.nonce(number, self._prefixes.get(number, b""))
            self._seal(number, data[:length], last if number == count - 1 else b"")
            del self._open[number]
        rewritten = tuple(
            Rewritten(number, prefix)
            for number, prefix in sorted(self._prefixes.items())
            if number < count
        )
        if len(rewritten) > MAX_REWRITTEN:
            raise OSError(f"more than {MAX_REWRITTEN} segments were written again")
        header = msgspec.structs.replace(header, rewritten=rewritten)
        os.ftruncate(self.file, header.stored)
        self._put(self._keys.authenticated(header), 0)

    def close(self) -> None:
        """Close the file. It is unreadable unless `finish` was called first."""
        if self.file >= 0:
            os.close(self.file)
            self.file = -1
        self._open.clear()
