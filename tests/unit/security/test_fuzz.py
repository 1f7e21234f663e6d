"""Outside bytes, mutated at random: parsers accept what was made, and refuse the rest as ours.

MPIDL_TEST_FUZZ says how many mutations each parser gets.
"""

from __future__ import annotations

import base64
import os
import random
import warnings
from collections.abc import Callable
from typing import Any

import pytest
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.utils import CryptographyDeprecationWarning
from jwt.utils import base64url_decode, base64url_encode

from mpidl.errors import MpidlError
from mpidl.security.authority import requests
from mpidl.security.identity import jws
from mpidl.security.identity.certificates import dump_chain, load_chain
from mpidl.security.identity.revocation import load_list
from mpidl.security.policy.policy import parse_policy
from mpidl.security.policy.tokens import TokenVerifier, make_token
from tests.fuzz.target import mutate
from tests.unit.security.policy.test_tokens import HOUR
from tests.unit.security.site import Site, now
from tests.unit.security.test_commands import POLICY

COUNT = int(os.environ.get("MPIDL_TEST_FUZZ", "200"))
Parser = Callable[[bytes], Any]


def pem(kind: str, der: bytes) -> bytes:
    """As OpenSSL writes it, so that what is mutated inside gets past the text around it."""
    text = base64.b64encode(der).decode()
    lines = [text[start : start + 64] for start in range(0, len(text), 64)]
    return "\n".join([f"-----BEGIN {kind}-----", *lines, f"-----END {kind}-----", ""]).encode()


def parsers(site: Site) -> dict[str, tuple[bytes, Parser]]:
    """What is parsed: bytes that are accepted, and the parser."""
    trust, verifier = site.trust(), TokenVerifier(site.trust(), "serve")
    ada, portal = site.identity("ada"), site.identity("portal")
    root = site.authority.root
    text = make_token(portal, "lab", "serve", ["client"], HOUR, now())
    request = requests.NewKeys.generate("person", submits=True).request("person", "eve")
    crl = (site.folder / "site" / "revoked.crl").read_bytes()
    head, body, _ = text.split(".")

    def chain(content: bytes) -> Any:
        return trust.verify(load_chain(content, "file"), "sign", now())

    def claims(content: bytes) -> Any:
        """Whatever the claims are, who may sign tokens has signed them."""
        signed = jws.sign("mpidl+jwt", content, portal.key, portal.chain)
        return verifier.verify(signed, now()).name

    def header(content: bytes) -> Any:
        signed = base64url_encode(content).decode() + "." + body
        signature = base64url_encode(portal.key.sign(signed.encode())).decode()
        return verifier.verify(f"{signed}.{signature}", now())

    return {
        "certificates": (dump_chain(ada.chain), chain),
        "certificate": (
            ada.chain[0].public_bytes(Encoding.DER),
            lambda der: chain(pem("CERTIFICATE", der)),
        ),
        "list": (crl, lambda content: load_list(content, root, "file")),
        "list's content": (
            base64.b64decode(b"".join(crl.splitlines()[1:-1])),
            lambda der: load_list(pem("X509 CRL", der), root, "file"),
        ),
        "token": (text.encode(), lambda content: verifier.verify(content, now())),
        "header": (base64url_decode(head.encode()), header),
        "claims": (base64url_decode(body.encode()), claims),
        "request": (request.encode(), lambda content: requests.read_request(content, "file")),
        "policy": (POLICY.encode(), lambda content: parse_policy(content, "file")),
    }


# Parsers whose bytes are signed: nothing but what was made is accepted
SIGNED = {"certificates", "certificate", "list", "list's content", "token", "request"}
NAMES = [*sorted(SIGNED), "header", "claims", "policy"]


@pytest.mark.parametrize("name", NAMES)
def test_mutations_are_refused_as_ours(site: Site, name: str) -> None:
    content, parse = parsers(site)[name]
    parse(content)
    source = random.Random(name)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", CryptographyDeprecationWarning)
        for _ in range(COUNT):
            changed = mutate(content, source)
            try:
                parse(changed)
            except MpidlError as error:
                assert len(str(error)) < 2000
            else:
                same = changed.strip() == content.strip()
                assert name not in SIGNED or same, changed.hex()


def test_all_parsers_are_here(site: Site) -> None:
    assert set(parsers(site)) == set(NAMES)
