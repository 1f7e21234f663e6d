"""The storage interface: every read and write of data, weights and results goes through it.

Reading checks the policy, verifies signatures and decrypts. Writing encrypts for the recipients of
whatever the current `Operation` has decrypted, then signs and audits. Without security settings or
encrypted files it does none of this, and `cryptography` is not imported. Only this package, `cli`
and `serving` import `mpidl.security`.
"""

from mpidl.security.sealing.files import write_sealed, write_stream
from mpidl.security.sealing.format import MAGIC, ROOM
from mpidl.security.sealing.keys import SealingKey, update_names
from mpidl.security.sealing.reader import (
    NotAuthentic,
    SealedFile,
    content_sha256,
    content_size,
    is_sealed,
    read_bytes,
    refuse_plain,
    requiring,
    unseal_bytes,
)
from mpidl.security.sealing.writer import ChunkCipher, SealedWriter
from mpidl.security.signing.statement import SIGNATURE, signature_path
from mpidl.storage.access import Access
from mpidl.storage.contents import decrypted_path, open_output, temporary_file, write_output
from mpidl.storage.journal import Journal
from mpidl.storage.operation import Operation, current_operation
from mpidl.storage.protection import PLAINTEXT, Protection, SealFor, choose_protection
from mpidl.storage.settings import (
    SECURITY_PATHS,
    SecurityConfig,
    check_open,
    open_channel,
    site_security,
)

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
