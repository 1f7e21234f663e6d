"""Resolves names and the recipients of existing files to keys that are valid now."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from mpidl.errors import ExpiredError, MpidlError
from mpidl.files import reading
from mpidl.security.sealing.format import ROOM, decode_header
from mpidl.security.sealing.key_files import has_certificate, is_certificate_path, load_public
from mpidl.security.sealing.keys import Recipient, find_recipient, keyring

Skip = Callable[[str, str], None]  # called with the name of a recipient and the reason


def resolve_names(names: Iterable[str], skip: Skip) -> list[Recipient]:
    """Return the recipients with these names, without expired and revoked ones.

    Raises:
        SecurityError: A name is unknown, or its certificate is not trusted.
    """
    recipients = []
    for name in names:
        try:
            recipients.append(find_recipient(name))
        except ExpiredError as error:
            skip(name, f"the certificate {error.what}")
    return recipients


def revalidate(recipients: Iterable[Recipient], skip: Skip) -> list[Recipient]:
    """Return the recipients of an existing file who are still valid.

    A header has names and keys but no certificates. A recipient whose certificate is not available
    here is kept. A name never grants access by itself: another site may use the same name.
    """
    valid, ring = [], keyring()
    for recipient in recipients:
        if not has_certificate(recipient.name, ring.folder):
            valid.append(recipient)
            continue
        for current in resolve_names([recipient.name], skip):
            if current.key == recipient.key or ring.is_rotation(recipient.key, current.key):
                valid.append(current)
            else:
                skip(recipient.name, "that name now has another key")
    return valid


def update_names(names: Sequence[str], path: Path) -> list[str]:
    """Return the `seal_for` setting stored in an encrypted file, updated by `mpidl rewrap`.

    Recipients that were removed from the file are dropped, and known ones that were added appended.
    """
    with reading(path), open(path, "rb") as file:
        remaining = {
            item.key: item.name for item in decode_header(file.read(ROOM), path).recipients
        }
    kept = []
    for name in names:
        if is_certificate_path(name):
            is_recipient = remaining.pop(_key_of(Path(name)), None) is not None
        else:
            is_recipient = name in remaining.values()
            remaining = {key: other for key, other in remaining.items() if other != name}
        kept += [name] if is_recipient else []
    added = [Recipient(name, key) for key, name in remaining.items()]
    known = [item for item in added if has_certificate(item.name, keyring().folder)]
    return kept + [item.name for item in revalidate(known, lambda name, reason: None)]


def _key_of(certificate: Path) -> bytes:
    try:
        return load_public(certificate).public_bytes_raw()
    except MpidlError:
        return b""
