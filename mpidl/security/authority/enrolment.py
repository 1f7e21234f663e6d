"""Issues certificates for new keys, and rotates keys.

The certificate authority (CA) certifies people, services and nodes. A job's certificates are issued
by the person or service that submits it.
"""

from __future__ import annotations

import os
import secrets
import shutil
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from mpidl.errors import ConfigError, SecurityError
from mpidl.security.authority.authority import Authority, issue_for_browsers
from mpidl.security.authority.requests import (
    KEY_FILES,
    MAX_REQUEST,
    ROLES,
    CertificateRequest,
    Enrolment,
    NewKeys,
    public_hex,
    read_request,
)
from mpidl.security.identity import keystore
from mpidl.security.identity.certificates import CertificateTemplate, Issuer, Key, dump_chain
from mpidl.security.identity.keystore import MATCH, Chain, load_certificates, load_pair
from mpidl.security.identity.lifetime import verify_at_issue
from mpidl.security.identity.names import RULES, Name, Purpose, check_name
from mpidl.security.identity.validation import TLS, holder

SINGLE: dict[str, Purpose] = {"sealing-certificate": "seal", "signing-certificate": "sign"}
HOSTED = ("certificate", "tls-certificate")
BROWSER = "browser-certificate"  # certifies the TLS key for clients without Ed25519
SUBMIT, SUBMIT_KEY = "submit-certificate", "submit.pem"
REQUEST = "request"  # file stored with keys that await their certificates

Chains = dict[str, Chain]


def certify(
    authority: Authority,
    request: CertificateRequest,
    lifetime: timedelta | None = None,
    *,
    replaces: bool = False,
) -> Chains:
    """Issue and publish the certificates for a request.

    Args:
        request: The parsed certificate request. The administrator must check who sent it.
        lifetime: Validity of the certificates; None selects the default for each kind.
        replaces: Issue even if the name already has valid certificates. The caller must revoke the
            old certificates.

    Returns:
        The certificate chains, by type of certificate (a key of `ROLES`, or `BROWSER`).

    Raises:
        ConfigError: The name is invalid or taken, or the lifetime is out of range.
    """
    name = check_name(authority.name.site, request.kind, request.name)
    with keystore.locked_folder(authority.folder):
        _check_free(authority, name, replaces)
        chains = _issue(authority, name, request, lifetime)
        for role, chain in chains.items():
            authority.publish(name, role, chain)
    return chains


def _issue(
    authority: Authority, name: Name, request: CertificateRequest, lifetime: timedelta | None
) -> Chains:
    chains: Chains = {}
    for role, key in request.public().items():
        holder_name = Name(name.site, "submit", name.name) if role == SUBMIT else name
        rules = RULES[holder_name.kind]
        # A submit certificate has a lower maximum lifetime: clamp instead of failing
        time = min(lifetime, rules.longest) if role == SUBMIT and lifetime else lifetime
        hosts = request.hosts if role in HOSTED else ()
        wanted = CertificateTemplate(
            holder_name, key, _purposes(request, role), time or rules.usual, hosts
        )
        chains[role] = (authority.issuer.issue(wanted),)
        if role == "tls-certificate" and hosts:
            serving = replace(wanted, purposes=RULES["servers"].purposes)
            chains[BROWSER] = issue_for_browsers(authority, serving)
    return chains


def _purposes(request: CertificateRequest, role: str) -> set[Purpose]:
    """Return the extended key usages for one type of certificate, such as "tls-certificate"."""
    if role == SUBMIT:
        return set(RULES["submit"].purposes)
    if role in SINGLE:
        return {SINGLE[role]}
    most = set(RULES[request.kind].purposes)
    if role == "tls-certificate":
        return most & set(TLS)
    return most - {"seal", "tokens"} | ({"tokens"} if request.tokens else set())


def _check_free(authority: Authority, name: Name, replaces: bool) -> None:
    """Reject a name that any person, service or node of the site already uses."""
    try:
        issued = authority.issued(name.name)
    except ConfigError:
        return
    now, revoked = datetime.now(UTC), authority.revoked()
    kinds = {holder(certificate).kind for certificate in issued} - {"submit"}
    valid = any(
        certificate.not_valid_after_utc > now and certificate.serial_number not in revoked
        for certificate in issued
    )
    if kinds != {name.kind} or (valid and not replaces):
        kind = "".join(kinds - {name.kind}) or name.kind
        raise ConfigError(
            f"the name is taken: a {kind} has the name {name.name!r}",
            file=authority.folder,
            remedy="choose another name, or give that holder new keys with 'mpidl keys rotate'",
        )


def enroll(authority: Authority, folder: Path, asked: Enrolment) -> Chains:
    """Write new keys and their certificates to an empty folder; remove the keys on failure.

    The keys reach the disk before the certificates are published, so that nobody can encrypt a file
    for a key that was lost.
    """
    check_empty(folder)
    existed = folder.exists()
    try:
        asked.keys.save(folder, asked.passphrase)
        chains = certify(authority, asked.request, asked.lifetime, replaces=asked.replaces)
    except BaseException:
        for name in KEY_FILES:
            (folder / name).unlink(missing_ok=True)
        with suppress(OSError):
            if not existed:
                folder.rmdir()
        raise
    install(folder, chains)
    return chains


def check_empty(folder: Path) -> None:
    """Raise ConfigError if `folder` already has keys or cannot be created or written."""
    existing = next(
        path for path in (folder.absolute(), *folder.absolute().parents) if path.exists()
    )
    if not existing.is_dir() or not os.access(existing, os.W_OK | os.X_OK):
        what = "is not a folder" if not existing.is_dir() else "cannot be written to"
        raise ConfigError(
            what, file=existing, remedy="name another folder with --out", option="--out"
        )
    key_files = [path for path in folder.glob("*.pem") if path.is_file()]
    if key_files:
        raise ConfigError(
            "there are keys already in this folder; overwriting them would make the files that are "
            "encrypted for them unreadable",
            file=key_files[0],
            remedy="'mpidl keys rotate' replaces keys, and keeps the old ones for decryption; "
            "--replace renews the certificates of a job",
        )


def check_answer(folder: Path, chains: Chains, source: Path) -> None:
    """Raise SecurityError unless the certificates match the request saved in `folder`.

    Args:
        chains: The certificate chains that the CA returned.
        source: The folder they were read from, for the error message.
    """
    path = folder / REQUEST
    asked = read_request(keystore.read_public(path, MAX_REQUEST), str(path))
    wanted = {role: public_hex(key) for role, key in asked.public().items()}
    if BROWSER in chains:  # earlier releases issue none
        wanted[BROWSER] = wanted["tls-certificate"]
    received = {role: _hex(chain[0]) for role, chain in chains.items()}
    if received != wanted or holder(chains["certificate"][0]).name != asked.name:
        raise SecurityError(
            "holds certificates of other keys than the keys in your certificate request",
            file=source,
            remedy=MATCH,
        )


def _hex(certificate: x509.Certificate) -> str:
    key = certificate.public_key()
    return public_hex(key) if isinstance(key, Key) else ""


def install(folder: Path, chains: Chains) -> None:
    for role, chain in chains.items():
        keystore.write_public(folder / f"{role}.pem", dump_chain(chain))


def issue_job(
    by: Path, job: str, lifetime: timedelta | None, folder: Path, *, renews: bool = False
) -> Name:
    """Create the keys and certificates of a job, signed by its submitter.

    The keys are not encrypted, because nobody can type a passphrase on a compute node. They are
    short-lived and limited to the purposes of a job.

    Args:
        by: The submitter's key folder.
        lifetime: Validity of the certificates, at most 14 days; by default one day.
        folder: Output folder, which must not contain keys unless `renews` is set.
        renews: If the folder has this job's keys, certify them again. Files that are encrypted
            for the job then stay readable.

    Raises:
        ConfigError: The name or lifetime is invalid, or the folder has keys.
        SecurityError: The submitter's key files are invalid.
    """
    if not (by / SUBMIT_KEY).exists():
        raise ConfigError(
            "there is no key to submit jobs with",
            file=by,
            remedy="'mpidl keys issue --submit' or 'mpidl keys request --submit' creates one",
        )
    submitter = holder(load_certificates(by / f"{SUBMIT}.pem")[0])
    name = check_name(submitter.site, "job", job, submitter.name)
    renews = renews and (folder / "certificate.pem").exists()
    if renews:
        keys = _load_job_keys(folder, name)
    else:
        check_empty(folder)
        keys = NewKeys.generate("job")
    key, chain = load_pair(by / SUBMIT_KEY, by / f"{SUBMIT}.pem", Ed25519PrivateKey)
    issuer = Issuer(chain, key)
    every = lifetime or RULES["job"].usual
    chains: Chains = {}
    for role, (use, _) in ROLES.items():
        if use in keys:
            purposes: set[Purpose] = {SINGLE[role]} if role in SINGLE else {"job-rank", "sign"}
            wanted = CertificateTemplate(name, keys[use].public_key(), purposes, every)
            chains[role] = (issuer.issue(wanted), *chain)
    if not renews:
        keys.save(folder, None)
    install(folder, chains)
    return name


def _load_job_keys(folder: Path, name: Name) -> NewKeys:
    """Read the keys of the job `name`. Raises SecurityError if one of them is revoked."""
    keys = NewKeys()
    for role, (use, _) in ROLES.items():
        if not (folder / f"{role}.pem").exists():
            continue
        chain = load_certificates(folder / f"{role}.pem")
        if holder(chain[0]) != name:
            what = f"has the keys of {holder(chain[0])}, not of {name}"
            raise ConfigError(what, file=folder, remedy="correct --job, --by or --out")
        verify_at_issue(chain, SINGLE.get(role, "job-rank"))
        keys[use] = keystore.load_key(folder / f"{use}.pem")
        keystore.check_pair(keys[use], chain[0], folder / f"{use}.pem")
    return keys


def rotate(authority: Authority, folder: Path, asked: Enrolment) -> Chains:
    """Replace the keys in `folder` by new ones and return the new certificate chains.

    Old decryption keys move to `retired`, for files that are still encrypted for them; other old
    keys are deleted. The old certificates are left to expire, because revoking them would
    invalidate existing signatures and running jobs.
    """
    following = folder.with_name(f".new-{folder.name}.{secrets.token_hex(4)}")
    chains = enroll(authority, following, replace(asked, replaces=True))
    put_in_place(folder, following)
    return chains


def next_folder(folder: Path) -> Path:
    """Return the folder in which new keys await their certificates during a rotation."""
    return folder.with_name(f".next-{folder.name}")


def put_in_place(folder: Path, following: Path) -> None:
    """Replace the key folder by the folder `following`, but keep the old decryption keys."""
    _retire(folder, following)
    before = folder.with_name(f".before-{folder.name}.{secrets.token_hex(4)}")
    folder.rename(before)
    following.rename(folder)
    shutil.rmtree(before)


def _retire(folder: Path, new_folder: Path) -> None:
    """Copy all decryption keys from `folder` to the subfolder "retired" of the new key folder."""
    retired = new_folder / "retired"
    keystore.make_folder(retired)
    for path in (folder / "retired").glob("*.pem"):
        keystore.write_private(retired / path.name, keystore.read_private(path))
    if (folder / "sealing.pem").exists():
        serial = load_certificates(folder / "sealing-certificate.pem")[0].serial_number
        content = keystore.read_private(folder / "sealing.pem")
        keystore.write_private(retired / f"{serial:040x}.pem", content)
