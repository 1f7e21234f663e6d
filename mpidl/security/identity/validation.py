"""Certificate path validation up to the site's root (RFC 5280, section 6).

`cryptography.x509.verification` (version 50) supports neither Ed25519 nor custom purposes, so the
rules are checked here. Validation runs from the root down, and no field of a certificate is trusted
before its signature is verified. Anything that `mpidl.security.identity.certificates` would not
produce is rejected, even if RFC 5280 allows it. All checks raise SecurityError.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import datetime

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ec import SECP256R1, EllipticCurvePublicKey
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtensionOID, SignatureAlgorithmOID

from mpidl.errors import ExpiredError, SecurityError
from mpidl.security.identity.certificates import (
    MALFORMED,
    MAX_CERTIFICATES,
    SKEW,
    basic_constraints,
    key_usage,
    signed_der,
)
from mpidl.security.identity.names import PURPOSES, RULES, Name, Purpose, parse_uri

REISSUE = "ask the site's authority for a certificate ('mpidl keys issue')"
TLS: tuple[Purpose, ...] = ("login", "server")
P256: tuple[Purpose, ...] = (*TLS, "sign")  # purposes that other programs verify
_CRITICAL = {
    ExtensionOID.BASIC_CONSTRAINTS: True,
    ExtensionOID.KEY_USAGE: True,
    ExtensionOID.EXTENDED_KEY_USAGE: True,
    ExtensionOID.SUBJECT_ALTERNATIVE_NAME: False,
    ExtensionOID.SUBJECT_KEY_IDENTIFIER: False,
    ExtensionOID.AUTHORITY_KEY_IDENTIFIER: False,
}


def refuse(reason: str, certificate: x509.Certificate, remedy: str = REISSUE) -> SecurityError:
    """Return the error for a rejected certificate.

    The message gives the serial number, because the name in the certificate cannot be trusted.
    """
    where = f"certificate {certificate.serial_number:040x}"
    return SecurityError(reason, where=where, remedy=remedy)


def check_root(root: x509.Certificate) -> Name:
    """Validate a site's root certificate and return the site's name."""
    check_issued(root, root)
    name = check_profile(root, authority=True)
    if name.kind != "site":
        raise refuse("is not the root of a site", root)
    return name


def check_path(
    chain: Sequence[x509.Certificate], root: x509.Certificate, purpose: Purpose, at: datetime
) -> Name:
    """Validate a certificate chain and return the name of its holder.

    Args:
        chain: The chain, leaf first, without the root.
        root: The site's root certificate, already accepted by `check_root`.
        purpose: The use for which the chain is presented.
        at: Timezone-aware time at which the chain must be valid.
    """
    if not 1 <= len(chain) <= MAX_CERTIFICATES:
        raise SecurityError(
            f"has {len(chain)} certificates, but must have 1 to {MAX_CERTIFICATES}",
            where="chain of certificates",
            remedy=REISSUE,
        )
    holder = check_profile(root, authority=True)

    def inspect(certificate: x509.Certificate, issuer: x509.Certificate, depth: int) -> None:
        nonlocal holder
        check_issued(certificate, issuer)
        name = check_profile(certificate, authority=depth > 0)
        check_issuer(certificate, name, holder)
        check_purpose(certificate, name, purpose)
        holder = name

    check_chain(chain, root, at, inspect)
    check_key(chain[0], purpose)
    return holder


def check_chain(
    chain: Sequence[x509.Certificate],
    root: x509.Certificate,
    at: datetime,
    inspect: Callable[[x509.Certificate, x509.Certificate, int], None],
) -> None:
    """Check the validity periods and path lengths of a chain from any certificate authority.

    Args:
        chain: The chain, leaf first, without the root.
        at: Timezone-aware time at which the chain must be valid.
        inspect: Checks a certificate's signature and any authority-specific rules. Called from the
            root down with the certificate, its issuer and the number of certificates below it.
    """
    check_time(root, at)
    issuer = root
    for depth, certificate in reversed(list(enumerate(chain))):
        inspect(certificate, issuer, depth)
        check_time(certificate, at)
        length = issuer.extensions.get_extension_for_class(x509.BasicConstraints).value.path_length
        if length is not None and length < depth:
            raise refuse("exceeds the path length that its issuer allows", certificate)
        issuer = certificate


def check_issued(certificate: x509.Certificate, issuer: x509.Certificate) -> None:
    """Check a certificate's signature, issuer name and authority key id against `issuer`."""
    try:
        algorithm = certificate.signature_algorithm_oid
        if (
            not isinstance(issuer.public_key(), Ed25519PublicKey)
            or algorithm != SignatureAlgorithmOID.ED25519
        ):
            raise refuse("is not signed with Ed25519", certificate)
        certificate.verify_directly_issued_by(issuer)
        canonical = signed_der(certificate.tbs_certificate_bytes, certificate.signature)
        if certificate.public_bytes(Encoding.DER) != canonical:
            raise refuse("was not issued by this site, or was changed", certificate)
        if issuer is not certificate and _issuer_key(certificate) != _subject_key(issuer):
            raise refuse("names another key of its issuer", certificate)
    except (*MALFORMED, InvalidSignature, x509.ExtensionNotFound) as error:
        raise refuse("was not issued by this site, or was changed", certificate) from error


def is_issued(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    """Return whether `check_issued` accepts the certificate."""
    try:
        check_issued(certificate, issuer)
    except SecurityError:
        return False
    return True


def _subject_key(certificate: x509.Certificate) -> bytes:
    extension = certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier)
    computed = x509.SubjectKeyIdentifier.from_public_key(certificate.public_key())
    return extension.value.digest if extension.value == computed else b""


def _issuer_key(certificate: x509.Certificate) -> bytes | None:
    extension = certificate.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier)
    return extension.value.key_identifier


def check_profile(certificate: x509.Certificate, *, authority: bool) -> Name:
    """Check that a certificate has exactly the fields that mpidl issues; return its holder's name.

    Args:
        authority: True requires a CA certificate; False requires a leaf certificate.
    """
    try:
        extensions = {extension.oid: extension for extension in certificate.extensions}
        key = certificate.public_key()
    except MALFORMED as error:
        raise refuse("is malformed", certificate) from error
    if certificate.version is not x509.Version.v3 or certificate.serial_number <= 0:
        raise refuse("is malformed", certificate)
    if any(_CRITICAL.get(oid) is not extension.critical for oid, extension in extensions.items()):
        raise refuse("has an unknown extension, or one that should be critical", certificate)
    name = _holder(certificate, extensions)
    if (name.kind in ("site", "submit")) != authority:
        use = (
            "is not allowed to issue certificates"
            if authority
            else "may only be used to issue certificates"
        )
        raise refuse(use, certificate)
    if _value(extensions, ExtensionOID.BASIC_CONSTRAINTS) != basic_constraints(name):
        raise refuse("has the wrong basic constraints for its kind", certificate)
    if _value(extensions, ExtensionOID.KEY_USAGE) != key_usage(name, key):
        raise refuse("has the wrong key usage for its kind", certificate)
    required = set(_CRITICAL)
    if name.kind == "site":
        required -= {ExtensionOID.EXTENDED_KEY_USAGE, ExtensionOID.AUTHORITY_KEY_IDENTIFIER}
    if set(extensions) != required:
        raise refuse("lacks an extension, or has one too many", certificate)
    lifetime = certificate.not_valid_after_utc - certificate.not_valid_before_utc
    if lifetime > RULES[name.kind].longest:
        raise refuse(f"is valid for longer than a {name.kind} certificate may be", certificate)
    return name


Extensions = dict[x509.ObjectIdentifier, x509.Extension[x509.ExtensionType]]


def _value(extensions: Extensions, oid: x509.ObjectIdentifier) -> object:
    return extensions[oid].value if oid in extensions else None


def holder(certificate: x509.Certificate) -> Name:
    """Return the name in a certificate, without validating the certificate."""
    try:
        return _holder(
            certificate, {extension.oid: extension for extension in certificate.extensions}
        )
    except MALFORMED as error:
        raise refuse("is malformed", certificate) from error


def _holder(certificate: x509.Certificate, extensions: Extensions) -> Name:
    """Return the holder's name from a certificate's SAN URI, which must agree with its subject."""
    alternative = _value(extensions, ExtensionOID.SUBJECT_ALTERNATIVE_NAME)
    names = list(alternative) if isinstance(alternative, x509.SubjectAlternativeName) else []
    uris = [each.value for each in names if isinstance(each, x509.UniformResourceIdentifier)]
    name = parse_uri(uris[0]) if len(uris) == 1 else None
    if name is None or certificate.subject != name.distinguished:
        raise refuse("has no valid mpidl name, or two names that differ", certificate)
    hosts = [each for each in names if isinstance(each, x509.DNSName | x509.IPAddress)]
    serves = "server" in RULES[name.kind].purposes
    if len(names) != 1 + len(hosts) or (hosts and not serves):
        raise refuse("has names that its kind may not have", certificate)
    return name


def check_time(certificate: x509.Certificate, at: datetime) -> None:
    """Check that a certificate is valid at `at`, allowing for clock skew."""
    start, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    if at < start - SKEW:
        raise refuse(f"is not valid yet: it begins at {start:%Y-%m-%d %H:%M:%S} UTC", certificate)
    if at > end + SKEW:
        error = refuse(f"expired at {end:%Y-%m-%d %H:%M:%S} UTC", certificate)
        raise ExpiredError(error.what, where=error.where, remedy=error.remedy)


def check_issuer(certificate: x509.Certificate, name: Name, above: Name) -> None:
    """Check that the issuer named `above` may issue a certificate to the holder `name`.

    Both must belong to the same site. A job's certificate must be issued by the user who submits
    the job, and such a user may issue only job certificates.
    """
    if name.site != above.site:
        raise refuse(f"belongs to the site {name.site}, not to {above.site}", certificate)
    if above.kind == "submit" and name.kind != "job":
        raise refuse("was issued by a submitter, who may issue for jobs only", certificate)
    if name.kind == "job" and (above.kind != "submit" or above.name != name.submitter):
        raise refuse("names a job, but was not issued by that job's submitter", certificate)


def check_purpose(certificate: x509.Certificate, name: Name, purpose: Purpose) -> None:
    """Check that a certificate and its kind of holder allow `purpose`, such as "sign"."""
    usages = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    if PURPOSES[purpose] not in usages or purpose not in RULES[name.kind].purposes:
        raise refuse(f"is not for {purpose}", certificate)


def check_key(certificate: x509.Certificate, purpose: Purpose) -> None:
    """Check that the type of a certificate's key suits `purpose`."""
    key = certificate.public_key()
    if purpose == "seal":
        fits = isinstance(key, X25519PublicKey)
    else:
        fits = isinstance(key, Ed25519PublicKey) or (purpose in P256 and is_p256(key))
    if not fits:
        raise refuse(f"has a key that cannot be used for {purpose}", certificate)


def is_p256(key: object) -> bool:
    """Return whether `key` is an ECDSA P-256 public key."""
    return isinstance(key, EllipticCurvePublicKey) and isinstance(key.curve, SECP256R1)
