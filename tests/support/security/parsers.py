"""The parsers of untrusted bytes."""

from __future__ import annotations

import base64
from collections.abc import Callable
from typing import Any

from cryptography.hazmat.primitives.serialization import Encoding
from jwt.utils import base64url_decode, base64url_encode

from mpidl.security.authority import requests
from mpidl.security.identity import jws
from mpidl.security.identity.certificates import dump_chain, load_chain
from mpidl.security.identity.revocation import load_list
from mpidl.security.policy.policy import parse_policy
from mpidl.security.policy.tokens import TokenVerifier, make_token
from tests.support.security.commands import POLICY
from tests.support.security.sites import HOUR
from tests.unit.security.site import Site, now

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
