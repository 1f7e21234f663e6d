"""Attempts to get past identity, policy, tokens, ranks and records, and why each is refused."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from jwt.utils import base64url_decode, base64url_encode

from mpidl.errors import SecurityError
from mpidl.security.audit.folder import read_logs
from mpidl.security.audit.log import AuditLog
from mpidl.security.authority import enrolment, requests
from mpidl.security.channel.aead import AES, CHACHA
from mpidl.security.channel.handshake import Hello
from mpidl.security.channel.records import OVERHEAD, KeyLimits, Receiver, Sender
from mpidl.security.identity import jws
from mpidl.security.identity.certificates import make_root
from mpidl.security.identity.identity import load_identity, load_published
from mpidl.security.identity.names import Name
from mpidl.security.identity.revocation import load_list, make_list
from mpidl.security.identity.subject import Subject
from mpidl.security.policy.access import load_policy, sign_policy
from mpidl.security.policy.policy import parse_policy
from mpidl.security.policy.tokens import TokenVerifier, make_token
from mpidl.security.signing.signer import Signer, load_signer
from mpidl.security.signing.trusted import TrustedSigners
from tests.unit.security.ranks import greet
from tests.unit.security.site import PASSPHRASE, Site, now

HOUR = timedelta(hours=1)
HEAD = 'version = 1\nsite = "cluster.example.org"\n'
KEY = bytes(range(32))
GRANT = '[[grants]]\nrole = "researcher"\nsubjects = ["person:ada"]\n'


def ada(site: Site) -> Any:
    return load_identity(site.keys("ada"), PASSPHRASE)


def mode(site: Site) -> None:
    (site.keys("ada") / "key.pem").chmod(0o640)
    ada(site)


def link(site: Site) -> None:
    key = site.keys("ada") / "key.pem"
    key.rename(site.folder / "key.pem")
    key.symlink_to(site.folder / "key.pem")
    ada(site)


def folder(site: Site) -> None:
    site.keys("ada").chmod(0o777)
    ada(site)


def swapped(site: Site) -> None:
    certificate = site.keys("ada") / "certificate.pem"
    certificate.write_bytes((site.keys("bob") / "certificate.pem").read_bytes())
    ada(site)


def old_list(site: Site) -> None:
    path = site.folder / "site" / "revoked.crl"
    kept = path.read_bytes()
    site.authority.revoke({1})
    site.trust()
    path.write_bytes(kept)
    site.trust()


def forged_list(site: Site) -> None:
    key = site.identity("bob").key
    content = make_list(site.authority.root, key, 9, {}, timedelta(days=1))
    load_list(content, site.authority.root, "file")


def no_list(site: Site) -> None:
    (site.folder / "site" / "revoked.crl").unlink()
    site.trust()


def revoked(site: Site) -> None:
    site.authority.revoke({site.identity("ada").chain[0].serial_number})
    site.trust().verify(site.identity("ada").chain, "login")


def other_root(site: Site) -> None:
    path = site.folder / "site" / "root.pem"
    path.write_bytes((site.keys("ada") / "certificate.pem").read_bytes())
    site.trust()


def policy(site: Site, text: str = GRANT, sign: bool = True) -> Path:
    path = site.folder / "site" / "policy.toml"
    path.write_text(HEAD + text)
    path.chmod(0o644)
    if sign:
        sign_policy(path, site.authority)
    return path


def changed_policy(site: Site) -> None:
    path = policy(site)
    path.write_text(path.read_text() + GRANT.replace("ada", "bob"))
    load_policy(site.trust())


def unsigned_policy(site: Site) -> None:
    policy(site, sign=False)
    load_policy(site.trust())


def old_policy(site: Site) -> None:
    path = policy(site)
    kept = {each: each.read_bytes() for each in (path, path.with_name("policy.toml.sig"))}
    path.write_text(path.read_text().replace("version = 1", "version = 2"))
    sign_policy(path, site.authority)
    load_policy(site.trust())
    for each, content in kept.items():
        each.write_bytes(content)
    load_policy(site.trust())


def own_policy(site: Site) -> None:
    """Signed by a person, who may sign other things."""
    path = policy(site)
    bob, name = site.identity("bob"), path.with_name("policy.toml.sig")
    payload = jws.parse(name.read_bytes(), "mpidl-policy+jwt", "x").payload
    name.write_text(jws.sign("mpidl-policy+jwt", payload, bob.key, bob.chain))
    load_policy(site.trust())


def asks(right: str, *thing: str, text: str = GRANT) -> Callable[[Site], None]:
    def attempt(site: Site) -> None:
        subject = site.trust().verify(site.identity("ada").chain, "login")
        parse_policy((HEAD + text).encode(), "policy.toml").require(subject, right, *thing)

    return attempt


def token(site: Site, **changes: Any) -> str:
    wanted = {"subject": "lab", "audience": "serve", "roles": ["client"], "lifetime": HOUR}
    wanted |= {"signer": site.identity(changes.pop("by", "portal")), "at": now()} | changes
    return make_token(**wanted)


def shows(after: timedelta = HOUR * 0, **changes: Any) -> Callable[[Site], None]:
    """Shows a token that long after it begins."""

    def attempt(site: Site) -> None:
        start = now()
        text = token(site, at=start - after, **changes)
        TokenVerifier(site.trust(), "serve").verify(text, start)

    return attempt


def no_algorithm(site: Site) -> None:
    head, body, _ = token(site).split(".")
    header = base64url_decode(head.encode()).replace(b"EdDSA", b"none")
    TokenVerifier(site.trust(), "serve").verify(f"{base64url_encode(header).decode()}.{body}.")


def request_as_token(site: Site) -> None:
    text = requests.NewKeys.generate("person").request("person", "lab")
    TokenVerifier(site.trust(), "serve").verify(text)


def revoked_token(site: Site) -> None:
    text = token(site)
    serial = TokenVerifier(site.trust(), "serve").verify(text).serial
    site.authority.revoke({int(serial, 16)})
    TokenVerifier(site.trust(), "serve").verify(text)


def widened_token(site: Site) -> Subject:
    """A token for a role that no grant gives to tokens."""
    return TokenVerifier(site.trust(), "serve").verify(token(site, roles=["admin"]))


def taken_name(site: Site) -> None:
    keys = requests.NewKeys.generate("person")
    asked = requests.read_request(keys.request("person", "ada").encode(), "file")
    enrolment.certify(site.authority, asked)


def stranger(site: Site) -> None:
    """A whole site of the same name, made by somebody else."""
    key = site.identity("bob").key
    root = make_root(Name("cluster.example.org", "site"), key, HOUR)
    content = make_list(root, key, 99, {}, timedelta(days=1))
    (site.folder / "site" / "revoked.crl").write_bytes(content)
    site.trust()


def stale(site: Site) -> None:
    site.trust().verify(site.identity("ada").chain, "login", now=now() + timedelta(days=40))


def published(site: Site) -> None:
    """What is sealed for ada would be open to bob."""
    folder = site.folder / "site" / "certificates"
    name = "sealing-certificate.pem"
    (folder / "ada" / name).write_bytes((folder / "bob" / name).read_bytes())
    load_published("ada")


def spliced(site: Site) -> None:
    """A message of one stream put into another."""
    sender, receiver = Sender(AES, KEY, KeyLimits()), Receiver(AES, KEY, 1)
    sealed, out = np.zeros(3 + OVERHEAD, np.uint8), np.zeros(3, np.uint8)
    sender.seal((b"comm-one", 7, 0), 3, out, sealed)
    receiver.open((b"comm-two", 7, 0), 3, sealed, out)


def replayed(site: Site) -> None:
    """A message that comes again."""
    sender, receiver = Sender(AES, KEY, KeyLimits()), Receiver(AES, KEY, 1)
    sealed, out = np.zeros(3 + OVERHEAD, np.uint8), np.zeros(3, np.uint8)
    sender.seal((b"comm-one", 7, 0), 3, out, sealed)
    for number in range(2):
        receiver.open((b"comm-one", 7, number), 3, sealed, out)


def swapped_ranks(site: Site) -> None:
    """Ranks 1 and 2 of a job stand for each other."""
    ranks = greet()
    hellos = [one.hello for one in ranks]
    signatures = [one.sign(hellos) for one in ranks]
    ranks[0].finish([signatures[0], signatures[2], signatures[1]])


def weaker_cipher(site: Site) -> None:
    """The better cipher is taken out of what a rank offers."""
    ranks = greet()
    hellos = [one.hello for one in ranks]
    hello = msgspec.msgpack.decode(hellos[1], type=Hello)
    weaker = msgspec.msgpack.encode(msgspec.structs.replace(hello, suites=(CHACHA,)))
    seen = [hellos[0], weaker, hellos[2]]
    ranks[0].finish([ranks[0].sign(seen), *(one.sign(hellos) for one in ranks[1:])])


def audit_log(site: Site, signer: Signer | None = None) -> AuditLog:
    folder = site.folder / "audit"
    return AuditLog(folder, folder, signer or load_signer(str(site.keys("run-7"))), 2, "job")


def check_log(site: Site) -> None:
    """As `mpidl audit verify`."""
    folder = site.folder / "audit"
    findings = read_logs(folder, folder, TrustedSigners.load(["site"])).findings
    if findings:
        raise SecurityError(str(findings[0]))


def cut_log(site: Site) -> None:
    log = audit_log(site)
    log.close()
    check_log(site)
    log.path.write_bytes(b"".join(log.path.read_bytes().splitlines(keepends=True)[:-1]))
    check_log(site)


def forged_head(site: Site) -> None:
    """A log that is right in itself, with heads that somebody else has signed."""
    audit_log(site, Signer(Ed25519PrivateKey.generate(), name="eve")).close()
    check_log(site)


UNKNOWN = GRANT.replace("researcher", "rsearcher")
PATHS = GRANT + 'data = ["/project/../**"]\n'
Attempt = tuple[Callable[[Site], Any], str, str]
# What is done, why it is refused, and the command that meets with it; "client": a server, by one
OTHERS: dict[str, Attempt] = {
    "revoked": (revoked, "was revoked", "client"),
    "a stale list of revoked certificates": (stale, "stale", "client"),
    "an old list put back": (old_list, "rolled back", "train"),
    "a forged list": (
        forged_list,
        "revocation list",
        "train",
    ),
    "a list of another root of that name": (stranger, "revocation list", "train"),
    "no list": (no_list, "not exist", "train"),
    "a certificate in place of the root": (other_root, "this site", "train"),
    "a key that the group can read": (mode, "can read", "sign"),
    "a key behind a link": (link, "symbolic link", "sign"),
    "a folder that others can write": (folder, "can replace", "sign"),
    "another certificate beside a key": (swapped, "its certificate", "sign"),
    "another's certificate under a name": (published, "person:bob", "seal"),
    "a wrong passphrase": (
        lambda site: load_identity(site.keys("ada"), b"guess"),
        "wrong",
        "sign",
    ),
    "a request for a name that is taken": (taken_name, "a person", "keys"),
    "a policy without signature": (unsigned_policy, "not signed", "train"),
    "a changed policy": (changed_policy, "changed", "train"),
    "an old policy put back": (old_policy, "rolled back", "train"),
    "a policy signed by a person": (own_policy, "signature", "train"),
    "an unknown role in a policy": (asks("train", text=UNKNOWN), "no role", "train"),
    "a key twice in a policy": (
        asks("train", text=GRANT + 'role = "admin"\n'),
        "valid policy",
        "train",
    ),
    "a pattern that goes up": (asks("train", text=PATHS), "valid pattern", "train"),
    "an object that goes up": (
        asks("read", "/project/ct/../mr"),
        "model name",
        "train",
    ),
    "a right that is not granted": (asks("keys"), "not keys", "keys"),
    "a token without algorithm": (no_algorithm, "malformed", "client"),
    "a request shown as a token": (request_as_token, "malformed", "client"),
    "a token of another audience": (
        shows(audience="other"),
        "for other",
        "client",
    ),
    "a token after its time": (shows(after=2 * HOUR), "expired", "client"),
    "a token before its time": (shows(after=-HOUR), "valid yet", "client"),
    "a revoked token": (revoked_token, "was revoked", "client"),
    "a token signed by a person": (shows(by="ada"), "for tokens", "client"),
    "a token signed by a job": (shows(by="run-7"), "for tokens", "client"),
    "a token that claims a role": (widened_token, "load cnn", "client"),
    "a message put into another stream": (spliced, "not genuine", "train"),
    "a message that comes again": (replayed, "not genuine", "train"),
    "ranks that stand for each other": (swapped_ranks, "not trusted", "train"),
    "a better cipher taken out of an offer": (weaker_cipher, "not trusted", "train"),
    "an audit log that was cut": (cut_log, "was cut", "audit"),
    "a forged head of an audit log": (forged_head, "trusted", "audit"),
}
