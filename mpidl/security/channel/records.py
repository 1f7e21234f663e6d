"""The record layer, as in TLS: encrypts chunks of messages from one rank to another.

An encrypted chunk (record) consists of a nonce (key number and counter), the length of the whole
message, the ciphertext and the authentication tag. The associated data is the communicator, the MPI
tag and the record's sequence number for that MPI tag. A replayed, dropped, reordered or misdirected
record therefore fails authentication. At the limits in `KeyLimits`, the sender ratchets to the next
key, from which earlier keys cannot be computed.
"""

from __future__ import annotations

import copy
import struct
import threading
from dataclasses import dataclass
from typing import Any

from mpidl.base.extras import load_extra
from mpidl.errors import SecurityError
from mpidl.security.channel.aead import KEY, TAG, CipherKey, make_key

HEADER = struct.Struct(">IQQ")  # epoch, counter, bytes of the whole message
PLACE = struct.Struct(">8siQQ")  # communicator, tag, number in the stream, bytes of the message
NUMBERS = struct.Struct(">IQ")  # the nonce, which is also the start of the header
HEAD = HEADER.size
OVERHEAD = HEAD + TAG
KEPT = 16  # old keys retained for records that are decrypted late
AHEAD = 64  # maximum number of epochs by which a record may be ahead
FORGED = (
    "a message between ranks is not genuine: it was modified, replayed, dropped or reordered in "
    "transit"
)


@dataclass(frozen=True)
class KeyLimits:
    """The limits at which a key is replaced.

    Attributes:
        records: Maximum number of message chunks encrypted with one key.
        nbytes: Maximum number of bytes per key; 2^34 is far below the limit of AES-GCM (NIST SP
            800-38D).
    """

    records: int = 1 << 20
    nbytes: int = 1 << 34


def forged(peer: int) -> SecurityError:
    """Return the error for a message that fails authentication. It deliberately omits the cause."""
    return SecurityError(
        FORGED,
        where=f"message of rank {peer}",
        remedy="check who has access to the network of these nodes, then restart the job",
    )


class _Chain:
    """A key ratchet: each secret yields one key and the next secret."""

    def __init__(self, suite: str, secret: bytes, *, sealing: bool) -> None:
        self.suite = suite
        self.sealing = sealing
        self.epoch = -1
        self._next = secret
        self.keys: dict[int, CipherKey] = {}
        self.advance()

    def advance(self) -> None:
        """Derive the next key of the ratchet, and drop the oldest retained key."""
        secret = self._next
        self.epoch += 1
        self.keys[self.epoch] = make_key(
            self.suite, _expand(secret, b"mpidl record key"), sealing=self.sealing
        )
        self._next = _expand(secret, b"mpidl next secret")
        self.keys.pop(self.epoch - KEPT, None)

    def at(self, epoch: int) -> _Chain:
        """Return a copy advanced to key number `epoch`, or self if `epoch` is past or too far
        ahead.
        """
        if epoch <= self.epoch or epoch > self.epoch + AHEAD:
            return self
        ahead = copy.copy(self)
        ahead.keys = dict(self.keys)
        while ahead.epoch < epoch:
            ahead.advance()
        return ahead


def _expand(secret: bytes, info: bytes) -> bytes:
    hkdf = load_extra("cryptography.hazmat.primitives.kdf.hkdf", "encryption")
    hashes = load_extra("cryptography.hazmat.primitives.hashes", "encryption")
    derived: bytes = hkdf.HKDFExpand(hashes.SHA256(), KEY, info).derive(secret)
    return derived


class Sender:
    """Encrypts chunks of messages (records) for one other rank. Thread-safe.

    Args:
        suite: The cipher, one of `SUITES`.
        secret: The 32-byte shared secret for this direction.
    """

    def __init__(self, suite: str, secret: bytes, limits: KeyLimits) -> None:
        self._chain = _Chain(suite, secret, sealing=True)
        self._limits = limits
        self._lock = threading.Lock()
        self._count = 0  # records under this key
        self._bytes = 0

    def seal(self, place: tuple[bytes, int, int], total: int, plain: Any, out: Any) -> None:
        """Encrypt a record.

        Args:
            place: Communicator id (8 bytes), MPI tag, and sequence number.
            total: Length of the whole message in bytes.
            plain: The plaintext, uint8 of shape (n,).
            out: Output buffer, uint8 of shape (n + OVERHEAD,).

        Raises:
            SecurityError: The cipher failed; `out` must not be sent.
        """
        with self._lock:
            self._bytes += plain.size
            if self._count >= self._limits.records or self._bytes > self._limits.nbytes:
                self._chain.advance()
                self._count, self._bytes = 0, plain.size
            count = self._count
            self._count += 1
            epoch = self._chain.epoch
            key = self._chain.keys[epoch]
        HEADER.pack_into(out, 0, epoch, count, total)
        if not key.run(NUMBERS.pack(epoch, count), PLACE.pack(*place, total), plain, out[HEAD:]):
            raise SecurityError(
                f"cannot encrypt a message to another rank: {self._chain.suite} failed in OpenSSL",
                remedy="check the OpenSSL installation of this node, then start again",
            )


class Receiver:
    """Decrypts chunks of messages (records) from the rank `peer`, using the shared `secret`."""

    def __init__(self, suite: str, secret: bytes, peer: int) -> None:
        self._chain = _Chain(suite, secret, sealing=False)
        self._peer = peer
        self._lock = threading.Lock()

    def total(self, sealed: Any) -> int:
        """Return the message length claimed by a record's header. `open` verifies it."""
        if sealed.size < OVERHEAD:
            raise forged(self._peer)
        _, _, total = HEADER.unpack_from(sealed)
        return int(total)

    def open(self, place: tuple[bytes, int, int], total: int, sealed: Any, out: Any) -> None:
        """Decrypt and authenticate a record.

        Args:
            place: The expected communicator id, MPI tag and sequence number.
            total: Length of the whole message in bytes.
            sealed: The record, uint8 of shape (n + OVERHEAD,).
            out: Output buffer, uint8 of shape (n,).

        Raises:
            SecurityError: The record fails authentication.
        """
        if sealed.size != out.size + OVERHEAD:
            raise forged(self._peer)
        epoch, count, claimed = HEADER.unpack_from(sealed)
        chain = self._chain.at(epoch)
        key = chain.keys.get(epoch)
        nonce, aad = NUMBERS.pack(epoch, count), PLACE.pack(*place, total)
        if key is None or claimed != total or not key.run(nonce, aad, sealed[HEAD:], out):
            raise forged(self._peer)
        if epoch > self._chain.epoch:  # only an authenticated record may advance the ratchet
            with self._lock:
                if chain.epoch > self._chain.epoch:
                    self._chain = chain
