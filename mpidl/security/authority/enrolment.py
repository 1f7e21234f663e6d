"""How keys come to their certificates: certified by an authority, or, of jobs, by who submits them.

Here is also how a holder's keys are replaced by new ones.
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
    MOST_REQUEST,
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
from mpidl.security.identity.names import RULES, Name, Purpose, check_name
from mpidl.security.identity.validation import TLS, holder

SINGLE: dict[str, Purpose] = {"sealing-certificate": "seal", "signing-certificate": "sign"}
HOSTED = ("certificate", "tls-certificate")
BROWSER = "browser-certificate"  # of the key for TLS, for clients that know no Ed25519
SUBMIT, SUBMIT_KEY = "submit-certificate", "submit.pem"
REQUEST = "request"  # kept beside keys that wait for their certificates

Chains = dict[str, Chain]


def certify(
    authority: Authority,
    request: CertificateRequest,
    lifetime: timedelta | None = None,
    *,
    replaces: bool = False,
) -> Chains:
    """Issue the certificates of a request, and publish them.

    Args:
        request: As `read_request` gives it; that it comes from whom it names is for people to see.
        lifetime: How long the certificates are valid; None: as usual for each kind.
        replaces: Whether they take the place of valid ones, which the caller revokes.

    Returns:
        Role (one of `ROLES`, or `BROWSER`) -> chain.

    Raises:
        ConfigError: There can be no such certificate.
        OSError: The file system refuses.
    """
    name = check_name(authority.name.site, request.kind, request.name)
    with authority.locked():
        _check_free(authority, name, replaces)
        chains = _issue(authority, name, request, lifetime)
        for role, chain in chains.items():
            authority.publish(name, role, chain)
    return chains


def _issue(
    authority: Authority, name: Name, request: CertificateRequest, lifetime: timedelta | None
) -> Chains:
    """The certificates of a request."""
    chains: Chains = {}
    for role, key in request.public().items():
        holder_name = Name(name.site, "submit", name.name) if role == SUBMIT else name
        rules = RULES[holder_name.kind]
        # who submits jobs gets a certificate of a shorter time, if a longer one is asked for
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
    """What a certificate of a request is for."""
    if role == SUBMIT:
        return set(RULES["submit"].purposes)
    if role in SINGLE:
        return {SINGLE[role]}
    most = set(RULES[request.kind].purposes)
    if role == "tls-certificate":
        return most & set(TLS)
    return most - {"seal", "tokens"} | ({"tokens"} if request.tokens else set())


def _check_free(authority: Authority, name: Name, replaces: bool) -> None:
    """Refuse a name that is somebody's: names are unique in a site, whatever they name."""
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
            f"a {kind} has the name {name.name!r}",
            file=authority.folder,
            remedy="choose another name; 'mpidl keys rotate' gives its holder new keys",
        )


def enroll(authority: Authority, folder: Path, asked: Enrolment) -> Chains:
    """Write keys and their certificates to a folder; nothing is left of it where that fails.

    Keys are on disk before certificates are published: nobody seals for a key that was lost.

    Raises:
        ConfigError: There can be no such certificate, or the folder has keys.
        OSError: The file system refuses.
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
    """Refuse a folder that has keys, and a path that cannot be one.

    Raises:
        ConfigError: It has, or a file is in its way.
    """
    existing = next(
        path for path in (folder.absolute(), *folder.absolute().parents) if path.exists()
    )
    if not existing.is_dir() or not os.access(existing, os.W_OK | os.X_OK):
        what = "is no folder" if not existing.is_dir() else "cannot be written to"
        raise ConfigError(
            what, file=existing, remedy="name another folder with --out", option="--out"
        )
    found = [path for path in folder.glob("*.pem") if path.is_file()]
    if found:
        raise ConfigError(
            "there are keys already, and what is sealed for them would be lost",
            file=found[0],
            remedy="'mpidl keys rotate' replaces keys, and keeps old ones to open what is sealed",
        )


def check_answer(folder: Path, chains: Chains, source: Path) -> None:
    """Refuse certificates that are not of the keys in a folder, as its request has them.

    Args:
        chains: The certificates that came from the authority.
        source: The folder of the certificates, for the message.

    Raises:
        SecurityError: They are of other keys.
        DataError: The request cannot be read.
    """
    path = folder / REQUEST
    asked = read_request(keystore.read_public(path, MOST_REQUEST), str(path))
    wanted = {role: public_hex(key) for role, key in asked.public().items()}
    if BROWSER in chains:  # earlier releases issue none
        wanted[BROWSER] = wanted["tls-certificate"]
    found = {role: _hex(chain[0]) for role, chain in chains.items()}
    if found != wanted or holder(chains["certificate"][0]).name != asked.name:
        raise SecurityError("holds certificates of other keys", file=source, remedy=MATCH)


def _hex(certificate: x509.Certificate) -> str:
    key = certificate.public_key()
    return public_hex(key) if isinstance(key, Key) else ""


def install(folder: Path, chains: Chains) -> None:
    """Write certificates beside their keys.

    Raises:
        OSError: The file system refuses.
    """
    for role, chain in chains.items():
        keystore.write_public(folder / f"{role}.pem", dump_chain(chain))


def issue_job(by: Path, job: str, lifetime: timedelta | None, folder: Path) -> Name:
    """Make the keys and certificates of a job, signed by its submitter.

    The keys are not encrypted: nobody types a passphrase on a compute node. They live as long as
    their certificates, and can do what a job does only.

    Args:
        by: Folder of the submitter's keys.
        lifetime: How long the certificates are valid, 14 days at most; None: a day.
        folder: The folder to write to; it must hold no keys.

    Raises:
        ConfigError: The name or the lifetime is impossible; the folder has keys.
        SecurityError: The submitter's files are not right.
        DataError: They cannot be read.
        OSError: The file system refuses.
    """
    if not (by / SUBMIT_KEY).exists():
        raise ConfigError(
            "there is no key to submit jobs with",
            file=by,
            remedy="'mpidl keys issue --submit' or 'mpidl keys request --submit' make one",
        )
    submitter = holder(load_certificates(by / f"{SUBMIT}.pem")[0])
    name = check_name(submitter.site, "job", job, submitter.name)
    check_empty(folder)
    key, chain = load_pair(by / SUBMIT_KEY, by / f"{SUBMIT}.pem", Ed25519PrivateKey)
    issuer, keys = Issuer(chain, key), NewKeys.generate("job")
    every = lifetime or RULES["job"].usual
    chains: Chains = {}
    for role, (use, _) in ROLES.items():
        if use in keys:
            purposes: set[Purpose] = {SINGLE[role]} if role in SINGLE else {"job-rank", "sign"}
            wanted = CertificateTemplate(name, keys[use].public_key(), purposes, every)
            chains[role] = (issuer.issue(wanted), *chain)
    keys.save(folder, None)
    install(folder, chains)
    return name


def rotate(authority: Authority, folder: Path, asked: Enrolment) -> Chains:
    """Put new keys in place of a holder's old ones.

    Old sealing keys are kept in `retired`, for what is still sealed for them; other old keys are
    removed. Their certificates expire in time: revoked, they would take what they have signed, and
    running jobs, with them.

    Args:
        asked: The new keys and their request.

    Returns:
        The new certificates, as `certify`.

    Raises:
        ConfigError: There can be no such certificate.
        SecurityError: The files are not right.
        DataError: They cannot be read.
        OSError: The file system refuses.
    """
    following = folder.with_name(f".new-{folder.name}.{secrets.token_hex(4)}")
    chains = enroll(authority, following, replace(asked, replaces=True))
    put_in_place(folder, following)
    return chains


def next_folder(folder: Path) -> Path:
    """Where new keys wait for their certificates while a holder's old ones are in use."""
    return folder.with_name(f".next-{folder.name}")


def put_in_place(folder: Path, following: Path) -> None:
    """Let the folder of new keys take the place of that of old ones, see `rotate`.

    Raises:
        SecurityError: The old files are not right.
        DataError: They cannot be read.
        OSError: The file system refuses.
    """
    _retire(folder, following)
    before = folder.with_name(f".before-{folder.name}.{secrets.token_hex(4)}")
    folder.rename(before)
    following.rename(folder)
    shutil.rmtree(before)


def _retire(folder: Path, following: Path) -> None:
    """Copy the sealing keys of a folder to the one that is to follow it."""
    retired = following / "retired"
    keystore.make_folder(retired)
    for path in (folder / "retired").glob("*.pem"):
        keystore.write_private(retired / path.name, keystore.read_private(path))
    if (folder / "sealing.pem").exists():
        serial = load_certificates(folder / "sealing-certificate.pem")[0].serial_number
        content = keystore.read_private(folder / "sealing.pem")
        keystore.write_private(retired / f"{serial:040x}.pem", content)
