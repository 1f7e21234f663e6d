"""Parsers of keys, certificates, signatures, sealed files, the audit log and the handshake."""

from __future__ import annotations

import os
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest

from tests.fuzz.target import MODULES, TARGETS, Target, by_file, target
from tests.support.security.commands import POLICY
from tests.support.security.parsers import NAMES, parsers
from tests.unit.security.site import PASSPHRASE, Site, make_site, write

_SITE: list[Site] = []


def site(folder: Path) -> Site:
    """One site for all targets of this process."""
    if not _SITE:
        from mpidl.security.identity import keystore

        keystore.SCRYPT_COST, keystore.SCRYPT_PARALLEL = 1 << 4, 1  # as in tests/unit/security
        _SITE.append(make_site(folder, pytest.MonkeyPatch()))
    return _SITE[0]


def _signed(name: str) -> None:
    def make(folder: Path) -> Target:
        seed, parse = parsers(site(folder))[name]
        return Target([seed], parse)

    TARGETS[name] = make


for _name in NAMES:
    _signed(_name)
for _module, _name in {
    "identity.certificates": "certificate",
    "identity.jws": "header",
    "policy.policy": "policy",
    "authority.requests": "request",
    "policy.tokens": "claims",
}.items():
    MODULES[f"mpidl.security.{_module}"] = _name


@target("former root", "mpidl.security.identity.identity")
def _former(folder: Path) -> Target:
    from cryptography.hazmat.primitives.serialization import Encoding

    from mpidl.security.identity import identity as former
    from mpidl.security.identity import jws
    from mpidl.security.identity.revocation import Revocations

    made = site(folder).authority
    now = datetime.now(UTC)
    none = Revocations(1, now, now + timedelta(days=1), frozenset())
    load = by_file(folder / former.FILE, lambda path: former.load_former(folder, made.root, none))

    def parse(der: bytes) -> None:
        """Whatever it is, the root now has signed it."""
        load(jws.sign(former.TYPE, der, made.key).encode())

    return Target([made.root.public_bytes(Encoding.DER)], parse)


@target("policy's signature", "mpidl.security.policy.access")
def _policy_signature(folder: Path) -> Target:
    from mpidl.security.identity import jws
    from mpidl.security.policy import access as signed_policy

    made = site(folder)
    path = made.folder / "site" / "policy.toml"
    write(path, POLICY.encode())
    signed_policy.sign_policy(path, made.authority)
    trust, file = made.trust(), signed_policy.signature_file(path)
    load = by_file(file, lambda _: signed_policy.load_policy(trust, path))

    def parse(statement: bytes) -> Any:
        """Whatever it states, the root has signed it."""
        return load(jws.sign(signed_policy.TYPE, statement, made.authority.key).encode())

    return Target([jws.parse(file.read_bytes(), signed_policy.TYPE, "file").payload], parse)


@target("signature bundle", "mpidl.security.signing.envelope", "mpidl.security.signing.statement")
def _bundle(folder: Path) -> Target:
    from mpidl.security.signing.envelope import IN_TOTO, Envelope
    from mpidl.security.signing.statement import describe, parse

    file = folder / "model.bin"
    file.write_bytes(b"weights")
    statement = describe(file, signature=folder / "model.sig")
    by_key = Envelope(statement, IN_TOTO, b"signature", "hint", ()).encode()
    by_chain = Envelope(statement, IN_TOTO, b"signature", "", (b"certificate",)).encode()

    def either(content: bytes) -> None:
        """A bundle, or what is in one."""
        bundle = b"dsseEnvelope" in content
        parse(Envelope.decode(content, "file").payload if bundle else content, "file")

    return Target([statement, by_key, by_chain], either)


@target("header of a sealed file", "mpidl.security.sealing.format")
def _sealed(folder: Path) -> Target:
    from mpidl.security.sealing import format as f

    wrapped = f.Wrapped("ada", bytes(32), bytes(80))
    header = f.Header(
        size=100_000,
        identity=bytes(32),
        salt=bytes(32),
        prefix=bytes(7),
        generation=1,
        data_key=bytes(40),
        recipients=(wrapped,),
        rewritten=(f.Rewritten(2, bytes(7)),),
    )
    stored = f.encode_header(header)

    def parse(content: bytes) -> None:
        found = f.decode_header(content[: f.ROOM].ljust(f.ROOM, b"\0"), "file")
        assert f.ROOM <= found.stored <= f.ROOM + 2 * f.LARGEST and found.context

    return Target([stored.rstrip(b"\0")], parse)


@target("audit log", "mpidl.security.audit.chain", "mpidl.security.audit.chain")
def _audit(folder: Path) -> Target:
    from mpidl.security.audit.chain import check, read_heads, scan
    from mpidl.security.audit.log import AuditLog
    from mpidl.security.signing.signer import load_signer

    site(folder)
    logs = folder / "logs"
    log = AuditLog(logs, logs, load_signer("ada"), 2)
    for number in range(3):
        log.add("data.opened", object=str(number))
    log.close()
    (path,) = (one for one in logs.iterdir() if not one.name.endswith(".heads.jsonl"))
    heads = path.with_name(path.name.removesuffix(".jsonl") + ".heads.jsonl")
    seeds = [b"L" + path.read_bytes(), b"H" + heads.read_bytes()]
    name = path.name.removesuffix(".jsonl")

    def parse(content: bytes) -> None:
        """What begins with H are heads: problems are findings, not errors."""
        file = heads if content[:1] == b"H" else path
        file.write_bytes(content[1:])
        check(scan(path), read_heads(heads, name, None))

    return Target(seeds, parse)


@target("hello of a rank", "mpidl.security.channel.handshake")
def _hello(folder: Path) -> Target:
    from mpidl.security.channel.handshake import AES, CHACHA, Hello, _read

    same = bytes(32)
    hello = Hello(1, "job", 1, 2, "node", "all", (AES, CHACHA), same, same, same, (b"der",))
    return Target([msgspec.msgpack.encode(hello)], lambda content: _read(content, 1))


@target("encrypted record", "mpidl.security.channel.records", "mpidl.security.channel.messages")
def _record(folder: Path) -> Target:
    from mpidl.security.channel.handshake import AES
    from mpidl.security.channel.records import OVERHEAD, KeyLimits, Receiver, Sender

    place, plain = (b"mpidl567", 3, 0), np.arange(100, dtype=np.uint8)
    sealed = np.empty(100 + OVERHEAD, np.uint8)
    Sender(AES, bytes(32), KeyLimits()).seal(place, 100, plain, sealed)
    receiver = Receiver(AES, bytes(32), 1)

    def parse(content: bytes) -> None:
        raw = np.frombuffer(content, np.uint8).copy()
        total = receiver.total(raw)
        out = np.zeros(raw.size - OVERHEAD, np.uint8)
        receiver.open(place, total, raw, out)
        assert out.tobytes() == plain.tobytes(), "forged"

    return Target([sealed.tobytes()], parse)


@target("trusted keys", "mpidl.security.signing.trusted")
def _trusted(folder: Path) -> Target:
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

    from mpidl.security.signing.trusted import TrustedSigners

    made = site(folder)
    public = made.authority.key.public_key()
    pem = public.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    root = made.authority.root.public_bytes(Encoding.PEM)
    return Target(
        [pem, root], by_file(folder / "key.pem", lambda path: TrustedSigners.load([path]))
    )


@target("private key", "mpidl.security.identity.keystore")
def _key(folder: Path) -> Target:
    from mpidl.security.identity import keystore

    made = site(folder)
    seeds = [keystore.dump_key(made.authority.key, None)]
    load = by_file(folder / "own.pem", lambda path: keystore.load_key(path, PASSPHRASE))
    return Target(seeds, load)


@target("record of the authority", "mpidl.security.authority.authority")
def _authority(folder: Path) -> Target:
    from mpidl.security.authority.authority import _read_record

    held = site(folder).authority.folder / "record.json"
    path = folder / "authority" / "record.json"
    path.parent.mkdir(mode=0o700, exist_ok=True)
    return Target([held.read_bytes()], by_file(path, lambda path: _read_record(path.parent)))


@target("numbers of lists that were seen", "mpidl.security.identity.revocation")
def _seen(folder: Path) -> Target:
    from mpidl.security.identity.revocation import Seen

    path = folder / ".seen.json"
    return Target([b'{"policy": 3}'], by_file(path, lambda path: Seen(path, "root")._read()))


@target("settings of the site", "mpidl.storage.settings")
def _section(folder: Path) -> Target:
    from mpidl.base.environment import SECURITY
    from mpidl.storage.settings import site_security

    path = folder / "security.toml"
    os.environ[SECURITY.name] = str(path)
    seed = b'[security]\nrequire_sealed = true\nseal_for = ["ada"]\naudit = {folder = "logs"}\n'
    return Target([seed], by_file(path, lambda _: site_security()))
