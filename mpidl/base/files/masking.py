"""Replaces the keys, tokens and passwords in a command by hashes, for records and logs."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Mapping
from functools import cache

_NAME = r"[\w.+-]*(?:key|token|secret|password|passwd|passphrase|credentials?)"
_OPTION = re.compile(rf"-{_NAME}", re.IGNORECASE)
# The group "value" is the secret: in NAME=VALUE, in the user part of a URL, or in its query
_WITHIN = (
    re.compile(rf"^(?:-[\w-]+=)?{_NAME}=(?P<value>.+)", re.IGNORECASE | re.DOTALL),
    re.compile(r"://(?P<value>[^/@\s]+)@"),
    re.compile(rf"[?&](?:{_NAME}|[\w-]*sig|[\w-]*signature)=(?P<value>[^&]+)", re.IGNORECASE),
)
# A stored argument is used again, and names such as `key` and `pad_token` are ordinary there.
_CREDENTIAL = re.compile(
    r"(?:\w*_)?(?:(?:api|access|secret|private)_?key|(?:api|auth|access|hf)_?token"
    r"|secret|password|passwd|passphrase|credentials?)|token",
    re.IGNORECASE,
)
_HASHED = re.compile(r"hash-[0-9a-f]{10}")


def hide_secrets(words: Iterable[str]) -> tuple[str, ...]:
    """Return a command with a hash in place of each value that is named like a secret.

    Equal commands stay equal, and a second call changes nothing.
    """
    hidden: list[str] = []
    for word in words:
        text = word
        if hidden and _OPTION.fullmatch(hidden[-1]) and not word.startswith("--"):
            text = _hash(word)
        for pattern in _WITHIN:
            text = pattern.sub(_hash_match, text)
        hidden.append(text)
    return tuple(hidden)


def hide_credentials(arguments: Mapping[str, str]) -> dict[str, str]:
    """Return keyword arguments that can be stored, with a hash in place of each credential."""
    return {
        name: _hash(text) if _CREDENTIAL.fullmatch(name) else text
        for name, text in arguments.items()
    }


def is_masked(text: str) -> bool:
    """Return whether a value is the hash that stands for a secret."""
    return bool(_HASHED.fullmatch(text))


def _hash_match(match: re.Match[str]) -> str:
    before = match.string[match.start() : match.start("value")]
    return before + _hash(match["value"]) + match.string[match.end("value") : match.end()]


@cache
def _hash(secret: str) -> str:
    if is_masked(secret):
        return secret
    # A slow hash, since a password may be short enough to guess.
    digest = hashlib.pbkdf2_hmac("sha256", secret.encode(errors="replace"), b"mpidl", 100_000)
    return f"hash-{digest.hex()[:10]}"
