"""Encrypts the chunks of a file that several ranks fill in any order."""

from __future__ import annotations

import os
from pathlib import Path

from mpidl.extras import load_extra
from mpidl.security.sealing.format import TAG, encode_header
from mpidl.security.sealing.key_files import ACTIVITY, crypto
from mpidl.security.sealing.keys import SealingKey
from mpidl.security.sealing.reader import open_header
from mpidl.security.sealing.writer import new_header

NONCE = 12  # bytes


class ChunkCipher:
    """AES-256-GCM with a random nonce for each chunk. Ciphertext is as long as plaintext.

    Args:
        secret: The key and the identity of the file, from `open_secret`.
    """

    SEAL_BYTES = NONCE + TAG  # stored apart from the ciphertext

    def __init__(self, secret: tuple[bytes, bytes]) -> None:
        self._aead = crypto("ciphers.aead").AESGCM(secret[0])
        self._identity = secret[1]

    @staticmethod
    def create_header(key: SealingKey) -> bytes:
        """Return a header that wraps a new secret for the recipients of `key`."""
        header, keys = new_header(key)
        encoded = encode_header(header)
        return encoded + keys.mac(encoded)

    @staticmethod
    def open_secret(stored: bytes, path: Path) -> tuple[tuple[bytes, bytes], set[bytes]]:
        """Return the secret in a header, and the public keys of its recipients."""
        header, keys = open_header(stored, path)
        return (keys.segments, header.identity), {wrapped.key for wrapped in header.recipients}

    def encrypt(self, plain: memoryview, place: str) -> tuple[memoryview, bytes]:
        """Return the ciphertext and its seal. `place` binds the chunk to its position."""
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
