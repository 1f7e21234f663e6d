"""The root before, whose certificates stay valid for a while (see `authority.succession`)."""

from __future__ import annotations

from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from mpidl.security.identity import jws, keystore
from mpidl.security.identity.certificates import MALFORMED
from mpidl.security.identity.revocation import Revocations
from mpidl.security.identity.validation import check_root

FILE = "former-root.jws"
TYPE = "mpidl+former-root"


def load_former(
    folder: Path, root: x509.Certificate, revocations: Revocations
) -> x509.Certificate | None:
    """The root before, while what it has certified is still valid.

    Args:
        revocations: The list that the present root has signed.

    Raises:
        SecurityError: The root now has not signed it, or it is of another site.
    """
    path = folder / FILE
    if not path.exists():
        return None
    message = jws.parse(keystore.read_public(path, jws.MOST_BYTES), TYPE, path)
    key = root.public_key()
    assert isinstance(key, Ed25519PublicKey)  # `check_root` has seen to it
    try:
        former = x509.load_der_x509_certificate(message.verify(key))
    except MALFORMED as error:
        raise jws.malformed(path) from error
    if check_root(former) != check_root(root):
        raise jws.malformed(path)
    return None if former.serial_number in revocations.serials else former
