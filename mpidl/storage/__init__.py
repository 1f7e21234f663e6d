"""The layer through which files are read and written, plain or encrypted.

A read checks the access policy, verifies signatures and decrypts. A write encrypts, signs and adds
an audit record. If the current `Operation` (a command or a run) has read encrypted files, its
results are encrypted for the same recipients. Without security settings or encrypted files, these
steps are skipped and `mpidl.security` is not imported. Only this package, `cli` and `serving`
import `mpidl.security`.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from mpidl.storage.contents import (
    PLAINTEXT,
    Protection,
    SealFor,
    choose_protection,
    open_output,
    temporary_file,
    write_output,
    write_sealed,
    write_stream,
)
from mpidl.storage.journal import Journal
from mpidl.storage.operation import Access, Operation, current_operation
from mpidl.storage.reading import (
    content_sha256,
    content_size,
    decrypted_path,
    open_encrypted,
    read_bytes,
    unseal_bytes,
)
from mpidl.storage.sealed import (
    MAGIC,
    ROOM,
    SIGNATURE,
    NotAuthentic,
    is_sealed,
    refuse_plain,
    requiring,
    signature_path,
)
from mpidl.storage.settings import (
    SECURITY_PATHS,
    SecurityConfig,
    check_open,
    open_channel,
    site_security,
)

if TYPE_CHECKING:
    from mpidl.security.sealing.keys import SealingKey, update_names
    from mpidl.security.sealing.reader import SealedFile
    from mpidl.security.sealing.writer import ChunkCipher, SealedWriter

# Name -> module of `mpidl.security.sealing`. Import these names only where a file is encrypted.
_LAZY = {"ChunkCipher": "writer", "SealedFile": "reader", "SealedWriter": "writer"}
_LAZY |= {"SealingKey": "keys", "update_names": "keys"}

__all__ = [
    "MAGIC",
    "PLAINTEXT",
    "ROOM",
    "SECURITY_PATHS",
    "SIGNATURE",
    "Access",
    "ChunkCipher",
    "Journal",
    "NotAuthentic",
    "Operation",
    "Protection",
    "SealFor",
    "SealedFile",
    "SealedWriter",
    "SealingKey",
    "SecurityConfig",
    "check_open",
    "choose_protection",
    "content_sha256",
    "content_size",
    "current_operation",
    "decrypted_path",
    "is_sealed",
    "open_channel",
    "open_encrypted",
    "open_output",
    "read_bytes",
    "refuse_plain",
    "requiring",
    "signature_path",
    "site_security",
    "temporary_file",
    "unseal_bytes",
    "update_names",
    "write_output",
    "write_sealed",
    "write_stream",
]


def __getattr__(name: str) -> Any:
    if name not in _LAZY:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"mpidl.security.sealing.{_LAZY[name]}"), name)
