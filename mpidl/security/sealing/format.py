"""The "sealed" format for encrypted files: a fixed-size header, then separately encrypted segments.

    header: magic (8 bytes), length of the metadata (4 bytes, little endian), metadata (msgpack),
            zero padding to `ROOM` - 32 bytes, HMAC-SHA256 of all preceding bytes
    segments: ciphertext of `segment` bytes (fewer in the last segment), then its tag

Segments follow streaming AES-GCM-HKDF from Google's Tink. Their key is derived from the data key
and a salt. A nonce consists of a prefix, the segment number and a flag for the last segment. The
associated data is the file's random id. A segment therefore cannot be moved within or between
files. A rewritten segment gets a new prefix, listed in the header, so no nonce is reused.

The data key is wrapped by a key-encryption key (AES key wrap, RFC 3394). The key-encryption key is
wrapped for each recipient (HPKE, RFC 9180: X25519, HKDF-SHA256, AES-256-GCM). The header's HMAC
uses a key derived from the data key, so it authenticates the metadata and commits to the data key.
"""

from __future__ import annotations

import struct
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from mpidl.base.files.decoding import decode_msgpack
from mpidl.errors import UNDECODABLE, DataError
from mpidl.storage.sealed import MAGIC as MAGIC
from mpidl.storage.sealed import ROOM as ROOM

TAG, MAC, PREFIX = 16, 32, 7  # bytes
SEGMENT = 16 << 10  # bytes of plaintext: small segments keep small reads cheap
MAX_RECIPIENTS = 32
MAX_REWRITTEN = 512  # segments
LARGEST = (1 << 32) * SEGMENT - 1  # a nonce has four bytes for the number of a segment
_HEAD = struct.Struct("<8sI")
_NUMBER = struct.Struct(">IB")
_REMEDY = "copy the file again from its source"

Key = Annotated[bytes, Meta(min_length=32, max_length=32)]
Name = Annotated[str, Meta(pattern=r"^[A-Za-z0-9_.@+-]{1,64}\Z")]


class Wrapped(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The key-encryption key, wrapped for one recipient.

    Attributes:
        name: The recipient's name, for display only.
        key: The recipient's X25519 public key.
        sealed: The key-encryption key, encrypted with HPKE (80 bytes).
    """

    name: Name
    key: Key
    sealed: Annotated[bytes, Meta(min_length=80, max_length=80)]


class Rewritten(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """An overwritten segment of an encrypted file, and the nonce prefix that it now uses."""

    number: Annotated[int, Meta(ge=0, lt=1 << 32)]
    prefix: Annotated[bytes, Meta(min_length=PREFIX, max_length=PREFIX)]


class Header(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The header of an encrypted file.

    Attributes:
        segment: Plaintext bytes in each segment except the last.
        size: Total plaintext size in bytes.
        identity: A random 32-byte id of the file.
        salt: 32 random bytes for deriving the file's keys from the data key.
        prefix: The first 7 bytes of each segment's nonce.
        generation: A counter that increases with each change of recipients.
        data_key: The data key, wrapped by the key-encryption key.
        recipients: The key-encryption key, wrapped for each recipient.
        rewritten: The segments that use a different nonce prefix.
    """

    version: Literal[1] = 1
    cipher: Literal["AES-256-GCM"] = "AES-256-GCM"
    segment: Literal[16384] = 16384
    size: Annotated[int, Meta(ge=0, le=LARGEST)]
    identity: Key
    salt: Key
    prefix: Annotated[bytes, Meta(min_length=PREFIX, max_length=PREFIX)]
    generation: Annotated[int, Meta(ge=1, lt=1 << 53)]
    data_key: Annotated[bytes, Meta(min_length=40, max_length=40)]
    recipients: Annotated[tuple[Wrapped, ...], Meta(min_length=1, max_length=MAX_RECIPIENTS)]
    rewritten: Annotated[tuple[Rewritten, ...], Meta(max_length=MAX_REWRITTEN)] = ()

    @property
    def segments(self) -> int:
        """Return the number of segments, which is 0 for an empty file."""
        return -(-self.size // self.segment)

    @property
    def stored(self) -> int:
        """Return the size of the file on disk in bytes."""
        return ROOM + self.size + TAG * self.segments

    @property
    def context(self) -> bytes:
        """Return the HKDF context, which binds derived keys to this format and this file."""
        return b"mpidl sealed file 1 AES-256-GCM " + str(self.segment).encode() + self.identity

    def nonce(self, number: int, prefix: bytes = b"") -> bytes:
        """Return the nonce of a segment, using `prefix` if given and otherwise the header's."""
        last = number == self.segments - 1
        return (prefix or self.prefix) + _NUMBER.pack(number, last)


def encode_header(header: Header) -> bytes:
    """Encode and pad a header, without its HMAC."""
    record = msgspec.msgpack.encode(header)
    return (_HEAD.pack(MAGIC, len(record)) + record).ljust(ROOM - MAC, b"\0")


def decode_header(stored: bytes, where: Any) -> Header:
    """Parse the first `ROOM` bytes of a file. The caller must still verify the HMAC.

    Raises:
        DataError: The bytes are not a header of this format version.
    """
    if len(stored) != ROOM:
        raise damaged_file(where, "is truncated: it is shorter than a header")
    magic, length = _HEAD.unpack_from(stored)
    end = _HEAD.size + length
    if magic != MAGIC:
        raise DataError(
            "is not a sealed file (a file encrypted by mpidl)", file=where, remedy="check the path"
        )
    if end > ROOM - MAC or any(stored[end : ROOM - MAC]):
        raise damaged_file(where, "its header is damaged")
    try:
        header = decode_msgpack(stored[_HEAD.size : end], Header)
    except UNDECODABLE as error:
        raise damaged_file(where, "its header is damaged, or of another version") from error
    numbers = [segment.number for segment in header.rewritten]
    if numbers != sorted(set(numbers)) or (numbers and numbers[-1] >= header.segments):
        raise damaged_file(where, "its header is damaged")
    return header


def damaged_file(where: Any, what: str) -> DataError:
    """Return the error for a damaged or modified encrypted file."""
    return DataError(what, file=where, remedy=_REMEDY)
