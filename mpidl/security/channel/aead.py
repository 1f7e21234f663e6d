"""Authenticated encryption (AEAD): AES-256-GCM and ChaCha20-Poly1305 (RFC 5116, RFC 8439)."""

from __future__ import annotations

import platform
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np

from mpidl.base.extras import load_extra
from mpidl.errors import SecurityError

KEY, NONCE, TAG = 32, 12, 16  # bytes
AES, CHACHA = "aes-256-gcm", "chacha20-poly1305"
SUITES = (AES, CHACHA)  # in the order in which they are preferred


class CipherKey:
    """A key for one direction of messages."""

    def __init__(self, suite: str, secret: bytes, sealing: bool) -> None:
        aead = load_extra("cryptography.hazmat.primitives.ciphers.aead", "encryption")
        kind = {AES: aead.AESGCM, CHACHA: aead.ChaCha20Poly1305}[suite]
        cipher = kind(secret)
        self._work = cipher.encrypt_into if sealing else cipher.decrypt_into
        self._invalid = load_extra("cryptography.exceptions", "encryption").InvalidTag

    def run(self, nonce: bytes, aad: bytes, given: Any, out: Any) -> bool:
        """Encrypt or decrypt a message; return False if authentication fails.

        Args:
            nonce: 12 bytes, never reused with the same key.
            aad: Associated data, which is authenticated but not transmitted.
            given: The input. A ciphertext ends with its 16-byte tag.
            out: Output buffer, 16 bytes longer or shorter than the input. Zeroed on failure.
        """
        try:
            self._work(nonce, given, aad, out)
        except self._invalid:
            np.frombuffer(out, np.uint8)[:] = 0
            return False
        return True


def make_key(suite: str, secret: bytes, *, sealing: bool) -> CipherKey:
    """Create a cipher key.

    Args:
        suite: One of `SUITES`.
        secret: The 32-byte key.
        sealing: True to encrypt, False to decrypt.
    """
    if suite not in SUITES or len(secret) != KEY:
        raise SecurityError(
            f"no key for {suite!r} can be created: the cipher is unknown, or the secret is not "
            f"{KEY} bytes long",
            remedy=f"choose one of {', '.join(SUITES)}",
        )
    return CipherKey(suite, secret, sealing)


@cache
def preferred_suites() -> tuple[str, ...]:
    """Return the usable ciphers in order of preference.

    AES is used only if the CPU has AES instructions: software AES is slow and leaks through cache
    timing.
    """
    if platform.system() == "Linux":
        words = Path("/proc/cpuinfo").read_text(errors="replace").split()
        return SUITES if "aes" in words else (CHACHA,)
    return SUITES if platform.machine() in ("arm64", "aarch64") else (CHACHA,)
