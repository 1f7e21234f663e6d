"""From one root of a site to the next: for a while certificates of both are valid.

The new root signs the certificate of the former one, `former-root.jws` in the site's folder. What
the former root has certified stays valid until the new one revokes it, by its number, in the list
that is the only one from now on. The former key signs nothing any more, and is deleted at once.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding

from mpidl.errors import ConfigError, SecurityError
from mpidl.security.authority.authority import LIST_DAYS, Authority, check_list_days
from mpidl.security.authority.browser_root import change_passphrase
from mpidl.security.identity import jws, keystore
from mpidl.security.identity.certificates import dump_chain, make_root
from mpidl.security.identity.former import FILE, TYPE
from mpidl.security.identity.key_pair import load_certificates
from mpidl.security.identity.names import RULES


def succeed(
    opened: Authority,
    passphrase: bytes,
    lifetime: timedelta | None = None,
    list_days: float = LIST_DAYS,
) -> Authority:
    """Give a site a new root; certificates of the former one stay valid until `end_former`.

    Args:
        opened: The authority with the former root.
        passphrase: Encrypts the new key.
        lifetime: How long the new root is valid, 20 years at most; None: 10 years.
        list_days: How many days the list of revoked certificates is valid, 366 at most.

    Raises:
        ConfigError: The root before the former one is still valid.
        OSError: The file system refuses.
    """
    if (opened.site / FILE).exists():
        raise ConfigError(
            "the certificates of an earlier root are still valid",
            file=opened.site / FILE,
            remedy="end that first: 'mpidl keys renew-root --end-former'",
        )
    check_list_days(list_days)
    key = Ed25519PrivateKey.generate()
    root = make_root(opened.name, key, lifetime or RULES["site"].usual)
    der = opened.root.public_bytes(Encoding.DER)
    keystore.write_public(opened.folder / "former-root.pem", dump_chain((opened.root,)))
    keystore.write_private(opened.folder / "root-key.pem", keystore.dump_key(key, passphrase))
    keystore.write_public(opened.folder / "root.pem", dump_chain((root,)))
    change_passphrase(opened, passphrase)
    made = replace(opened, root=root, key=key, passphrase=passphrase)
    keystore.write_public(opened.site / FILE, jws.sign(TYPE, der, key).encode())
    keystore.write_public(opened.site / "root.pem", dump_chain((root,)))
    made.revoke(set(), list_days)
    return made


def end_former(opened: Authority, list_days: float = LIST_DAYS) -> int:
    """End the former root, and with it all that it has certified.

    Returns:
        The number of the list of revoked certificates.

    Raises:
        SecurityError: There is none.
        OSError: The file system refuses.
    """
    path = opened.folder / "former-root.pem"
    if not path.exists():
        raise SecurityError("there is no former root", file=path, remedy="see 'mpidl keys show'")
    number = opened.revoke({load_certificates(path)[0].serial_number}, list_days)
    for old in (opened.site / FILE, path):
        old.unlink(missing_ok=True)
    return number
