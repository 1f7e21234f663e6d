"""The bearer token of a server without an identity, which keeps out the node's other users."""

from __future__ import annotations

import hmac
import os
import re
import secrets
import shlex
import stat
from contextlib import suppress
from pathlib import Path

from mpidl.base.files import read_limited, reading, write_file, writing
from mpidl.errors import MpidlError, SecurityError
from mpidl.serving.access.rules import AccessControl, OpenAccess, Peer, parse_bearer
from mpidl.serving.protocol.errors import Unauthenticated

# RFC 6750's characters, without the dots that mark a site's signed token
TOKEN = re.compile(r"[\w~+/=-]{16,1024}", re.ASCII)
MAX_BYTES = 16 << 10


class TokenAccess(OpenAccess):
    """Allows everything to the clients that present one token."""

    is_open = False

    def __init__(self, token: str) -> None:
        self._token = token.encode()

    def authenticate_peer(self, peer: Peer) -> None:
        presented = parse_bearer(peer.authorization) or ""
        if not hmac.compare_digest(presented.encode(errors="replace"), self._token):
            raise Unauthenticated(
                "the request must have this server's token",
                remedy="send the header 'authorization: Bearer TOKEN'; the server has printed the "
                "token's file, by default endpoint.token beside endpoint.json",
            )


def read_token(path: Path) -> str:
    """Return the text of a token file. Raises DataError if it is unreadable."""
    with reading(path):
        return read_limited(path, MAX_BYTES).decode("ascii", "replace").strip()


def read_supplied_token(path: Path) -> str:
    """Return a token that the user has chosen. Its group may read it, in order to share it.

    Raises:
        MpidlError: The file is unreadable, open to all users, or holds no valid token.
    """
    token, name = read_token(path), shlex.quote(str(path))
    if path.stat().st_mode & (stat.S_IROTH | stat.S_IWOTH):
        what = "a token must not be readable or writable by all users"
        raise SecurityError(what, file=path, remedy=f"run 'chmod o-rw {name}'")
    if not TOKEN.fullmatch(token):
        raise SecurityError(
            "a server's token must have 16 to 1024 letters, digits or characters of _~+/=-",
            file=path,
            remedy=f"create one: (umask 077; openssl rand -hex 32 > {name})",
        )
    return token


def header_file(endpoint: Path) -> Path:
    """Return the file with the Authorization header, for `curl -H @FILE`."""
    return endpoint.with_suffix(".header")


def require_token(endpoint: Path, supplied: str) -> AccessControl:
    """Return access control by a token, and store the token beside the endpoint file.

    Args:
        supplied: The file of a token that the user has chosen, or "".

    Raises:
        DataError: A file cannot be written.
    """
    path = Path(supplied or endpoint.with_suffix(".token")).absolute()
    token = read_supplied_token(path) if supplied else _load_or_create(path)
    with writing(header := header_file(endpoint)):
        write_file(header, f"Authorization: Bearer {token}\n".encode(), mode=0o600)
    return AccessControl(TokenAccess(token), token_file=str(path))


def _load_or_create(path: Path) -> str:
    """Return the previous server's token, unless another user may have read or written it."""
    with suppress(OSError, MpidlError):
        status = path.lstat()
        is_private = status.st_uid == os.geteuid() and not status.st_mode & 0o077
        if is_private and stat.S_ISREG(status.st_mode):
            return read_supplied_token(path)
    token = secrets.token_hex(32)
    with writing(path):
        write_file(path, f"{token}\n".encode(), mode=0o600)
    return token
