"""Creates and parses X.509 certificates (RFC 5280) in mpidl's fixed profile.

Every certificate has critical basic constraints, key usage and (except the root) extended key
usage; one URI that names its holder (`mpidl.security.identity.names`); and the subject and
authority key identifiers. Server certificates also have host names. Validation rejects any other
set of extensions.

Keys are Ed25519, except X25519 for file encryption and ECDSA P-256 for programs without Ed25519
(TLS in gRPC's BoringSSL, and model-signing).
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ec import (
    EllipticCurvePrivateKey,
    EllipticCurvePublicKey,
)
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from mpidl.errors import ConfigError, SecurityError
from mpidl.security.identity.names import ISSUERS, PURPOSES, RULES, Name, Purpose

_ED25519 = bytes.fromhex("300506032b6570")  # RFC 8410: an AlgorithmIdentifier
_NO_SPARE_BITS = b"\0"


def tlv(tag: int, content: bytes) -> bytes:
    """Encode a DER (ITU-T X.690) tag-length-value triple with a one-byte tag."""
    count = len(content)
    if count < 128:
        return bytes([tag, count]) + content
    length = count.to_bytes((count.bit_length() + 7) // 8, "big")
    return bytes([tag, 0x80 | len(length)]) + length + content


def integer(number: int) -> bytes:
    """Encode a non-negative integer in DER."""
    return tlv(2, number.to_bytes(number.bit_length() // 8 + 1, "big"))


def signed_der(content: bytes, signature: bytes) -> bytes:
    """Return the canonical DER encoding of a certificate or CRL with an Ed25519 signature.

    Callers compare it with a file to reject other encodings. A DER bit string states how many of
    its final bits are unused. If a signature ends in zero bits, `cryptography` also accepts a
    nonzero count, so two different files could carry the same valid signature.
    """
    return tlv(0x30, content + _ED25519 + tlv(3, _NO_SPARE_BITS + signature))


SKEW = timedelta(minutes=2)  # tolerated clock skew
MAX_CERTIFICATES = 4  # of a chain in a file
MAX_BYTES = 32 << 10  # of a file with a chain
MAX_HOSTS = 16
_LABEL = r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?"
_HOST = re.compile(rf"(?=.{{1,253}}$){_LABEL}(?:\.{_LABEL})*")
_SEPARATOR = b"-----END CERTIFICATE-----\n"
# What `cryptography` raises for malformed certificates
MALFORMED = (
    ValueError,
    TypeError,
    UnsupportedAlgorithm,
    x509.DuplicateExtension,
    x509.InvalidVersion,
    x509.UnsupportedGeneralNameType,
)

Key = Ed25519PublicKey | X25519PublicKey | EllipticCurvePublicKey
IssuerKey = Ed25519PrivateKey | EllipticCurvePrivateKey


@dataclass(frozen=True)
class CertificateTemplate:
    """The contents of a certificate to issue.

    Attributes:
        purposes: The allowed uses; for an issuer, the allowed uses of the certificates it issues.
        lifetime: Validity period, counted from `start`.
        hosts: Host names and IP addresses of a server.
        start: Start of validity in UTC; by default now.
    """

    name: Name
    key: Key
    purposes: Collection[Purpose]
    lifetime: timedelta
    hosts: Sequence[str] = ()
    start: datetime | None = None


@dataclass(frozen=True)
class Issuer:
    """A certificate issuer: a root CA, or a user who issues certificates for their jobs.

    Attributes:
        chain: The issuer's chain, leaf first and without the root; for a root, the root itself.
        key: The private key of the first certificate.
    """

    chain: tuple[x509.Certificate, ...]
    key: IssuerKey = field(repr=False)

    def issue(self, wanted: CertificateTemplate) -> x509.Certificate:
        """Issue a certificate from a template. Raises ConfigError if the template is invalid."""
        check_wanted(wanted)
        above = self.chain[0]
        builder = _builder(wanted, self.key).issuer_name(above.subject)
        identifier = above.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
        authority_key = x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(identifier)
        return _sign(builder.add_extension(authority_key, False), self.key)


def make_root(name: Name, key: IssuerKey, lifetime: timedelta) -> x509.Certificate:
    """Create the self-signed root certificate of a site or of its servers."""
    wanted = CertificateTemplate(name, key.public_key(), RULES[name.kind].purposes, lifetime)
    check_wanted(wanted)
    return _sign(_builder(wanted, key).issuer_name(name.distinguished), key)


def _sign(builder: x509.CertificateBuilder, key: IssuerKey) -> x509.Certificate:
    return builder.sign(key, None if isinstance(key, Ed25519PrivateKey) else SHA256())


def check_wanted(wanted: CertificateTemplate) -> None:
    """Check the contents of a certificate before it is issued.

    Raises:
        ConfigError: The lifetime, key usages or host names are not allowed for this kind of holder
            (person, service, node, job).
    """
    rules, kind = RULES[wanted.name.kind], wanted.name.kind
    if not timedelta(0) < wanted.lifetime <= rules.longest:
        raise ConfigError(
            f"{wanted.name}: {wanted.lifetime} is not a valid lifetime for a {kind} certificate",
            remedy=f"choose a lifetime of at most {rules.longest.days} days",
        )
    wrong = sorted(set(wanted.purposes) - rules.purposes)
    if wrong or (not wanted.purposes and kind != "site"):
        raise ConfigError(
            f"{wanted.name}: a {kind} certificate cannot be for {', '.join(wrong) or 'nothing'}",
            remedy=f"choose its purposes from {', '.join(sorted(rules.purposes))}",
        )
    if (wanted.hosts and "server" not in wanted.purposes) or len(wanted.hosts) > MAX_HOSTS:
        raise ConfigError(
            f"{wanted.name}: the certificate cannot have {len(wanted.hosts)} hosts",
            remedy=f"give at most {MAX_HOSTS} hosts, and only for services and nodes",
        )


def general_names(name: Name, hosts: Sequence[str]) -> list[x509.GeneralName]:
    """Return the subject alternative names: the holder's URI, then hosts and IP addresses.

    Raises:
        ConfigError: A host is neither a valid host name nor an IP address.
    """
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(name.uri)]
    for host in hosts:
        try:
            names.append(x509.IPAddress(ipaddress.ip_address(host)))
        except ValueError as error:
            if not _HOST.fullmatch(host):
                raise ConfigError(
                    f"{host[:80]!r} is neither the name nor the address of a host",
                    remedy="give a host name in lowercase, such as node7.cluster, or its address",
                ) from error
            names.append(x509.DNSName(host))
    return names


def key_usage(name: Name, key: object) -> x509.KeyUsage:
    """Return the key usage extension: signing, key agreement, or certificate signing."""
    issues, root = name.kind in ISSUERS, name.kind == "site"
    seals = isinstance(key, X25519PublicKey)
    return x509.KeyUsage(
        digital_signature=not issues and not seals,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=seals,
        key_cert_sign=issues,
        crl_sign=root,
        encipher_only=False,
        decipher_only=False,
    )


def basic_constraints(name: Name) -> x509.BasicConstraints:
    """Return the X.509 basic constraints (CA flag and path length) for the holder `name`."""
    return x509.BasicConstraints(name.kind in ISSUERS, ISSUERS.get(name.kind))


def _builder(
    wanted: CertificateTemplate, signer: IssuerKey | None = None
) -> x509.CertificateBuilder:
    """Return a certificate builder with everything set except the issuer."""
    start = (wanted.start or datetime.now(UTC)).replace(microsecond=0)
    builder = (
        x509.CertificateBuilder()
        .subject_name(wanted.name.distinguished)
        .public_key(wanted.key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(start)
        .not_valid_after(start + wanted.lifetime)
        .add_extension(basic_constraints(wanted.name), True)
        .add_extension(key_usage(wanted.name, wanted.key), True)
    )
    if wanted.purposes:
        usage = x509.ExtendedKeyUsage([PURPOSES[purpose] for purpose in sorted(wanted.purposes)])
        # Web PKI rules, which apply to ECDSA-signed certificates, require it to be non-critical
        builder = builder.add_extension(usage, not isinstance(signer, EllipticCurvePrivateKey))
    names = x509.SubjectAlternativeName(general_names(wanted.name, wanted.hosts))
    identifier = x509.SubjectKeyIdentifier.from_public_key(wanted.key)
    return builder.add_extension(names, False).add_extension(identifier, False)


def fingerprint(certificate: x509.Certificate) -> str:
    """Return the hexadecimal SHA-256 of a certificate."""
    return certificate.fingerprint(SHA256()).hex()


def dump_chain(chain: Sequence[x509.Certificate]) -> bytes:
    """Encode certificates as concatenated PEM."""
    return b"".join(certificate.public_bytes(Encoding.PEM) for certificate in chain)


def load_chain(content: bytes, where: str) -> tuple[x509.Certificate, ...]:
    """Parse a PEM chain that must match the output of `dump_chain` byte for byte.

    PEM allows text between certificates and several encodings of one certificate; both are
    rejected.

    Raises:
        SecurityError: The chain is malformed, too long or too large.
    """
    parts = [part + _SEPARATOR for part in content[:MAX_BYTES].split(_SEPARATOR)[:-1]]
    chain: tuple[x509.Certificate, ...] = ()
    if 1 <= len(parts) <= MAX_CERTIFICATES and len(content) <= MAX_BYTES:
        try:
            chain = tuple(map(x509.load_pem_x509_certificate, parts))
            [certificate.extensions for certificate in chain]
        except MALFORMED:
            chain = ()
    if not chain or dump_chain(chain) != content:
        raise SecurityError(
            "holds no certificates in PEM format, or was changed after it was written",
            file=where,
            remedy="copy the original file again, or request a new certificate",
        )
    return chain
