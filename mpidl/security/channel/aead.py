"""Authenticated encryption (AEAD): AES-256-GCM and ChaCha20-Poly1305 (RFC 5116, RFC 8439).

There are two implementations with identical output: OpenSSL's EVP interface in C
(`kernels/python/seal.c`, which releases the GIL) and `cryptography`, which may bundle a newer
OpenSSL. A one-time benchmark selects the faster.
"""

from __future__ import annotations

import platform
import time
from functools import cache
from pathlib import Path
from typing import Any, Protocol

import numpy as np

from mpidl.errors import SecurityError
from mpidl.extras import load_extra

try:
    from mpidl._kernels.seal import Key as _Compiled
except ImportError:  # built without OpenSSL's headers, or libcrypto is missing
    _Compiled = None

KEY, NONCE, TAG = 32, 12, 16  # bytes
AES, CHACHA = "aes-256-gcm", "chacha20-poly1305"
SUITES = (AES, CHACHA)  # in the order in which they are preferred
PROBE = 1 << 18  # message size of the benchmark in bytes


class CipherKey(Protocol):
    """A key for one direction of messages."""

    def run(self, nonce: bytes, aad: bytes, given: Any, out: Any) -> bool:
        """Encrypt or decrypt a message; return False if authentication fails.

        Args:
            nonce: 12 bytes, never reused with the same key.
            aad: Associated data, which is authenticated but not transmitted.
            given: The input. A ciphertext ends with its 16-byte tag.
            out: Output buffer, 16 bytes longer or shorter than the input. Zeroed on failure.
        """


class _CryptographyKey:
    """A `CipherKey` implemented with the `cryptography` package."""

    def __init__(self, suite: str, secret: bytes, sealing: bool) -> None:
        aead = load_extra("cryptography.hazmat.primitives.ciphers.aead", "encryption")
        kind = {AES: aead.AESGCM, CHACHA: aead.ChaCha20Poly1305}[suite]
        cipher = kind(secret)
        self._work = cipher.encrypt_into if sealing else cipher.decrypt_into
        self._invalid = load_extra("cryptography.exceptions", "encryption").InvalidTag

    def run(self, nonce: bytes, aad: bytes, given: Any, out: Any) -> bool:
        try:
            self._work(nonce, given, aad, out)
        except self._invalid:
            np.frombuffer(out, np.uint8)[:] = 0
            return False
        return True


def make_key(suite: str, secret: bytes, *, sealing: bool) -> CipherKey:
    """Create a cipher key, using whichever of the available implementations is faster.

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
    return _fastest(suite)(suite, secret, sealing)  # type: ignore[no-any-return]


def available() -> list[Any]:
    """Return the available implementations of `CipherKey`; each takes (suite, secret, sealing)."""
    return [kind for kind in (_Compiled, _CryptographyKey) if kind is not None]


@cache
def _fastest(suite: str) -> Any:
    message, out = np.zeros(PROBE, np.uint8), np.empty(PROBE + TAG, np.uint8)

    def seconds(kind: Any) -> float:
        key, taken = kind(suite, bytes(KEY), True), []
        for turn in range(4):
            start = time.perf_counter()
            key.run(turn.to_bytes(NONCE, "big"), b"", message, out)
            taken.append(time.perf_counter() - start)
        return min(taken)

    kinds = available()
    return min(kinds, key=seconds) if len(kinds) > 1 else kinds[0]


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
