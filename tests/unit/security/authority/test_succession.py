"""From one root of a site to the next, and passphrases that a command knows."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from mpidl.errors import ConfigError, MpidlError, SecurityError
from mpidl.security.authority import authority as succession
from mpidl.security.identity import keystore
from mpidl.security.identity.identity import FILE
from mpidl.security.identity.validation import check_path
from mpidl.security.policy.access import load_policy, sign_policy
from mpidl.security.policy.tokens import TokenVerifier, make_token
from mpidl.security.signing.trusted import TrustedSigners
from tests.support.raising import raises
from tests.support.security.commands import POLICY, Run, mpidl  # noqa: F401 (a fixture)
from tests.support.security.sites import HOUR
from tests.unit.security.site import PASSPHRASE, Site, flips, now, write

pytestmark = pytest.mark.ci


def renewed(site: Site) -> Site:
    return Site(site.folder, succession.succeed(site.authority, PASSPHRASE))


def test_certificates_of_both_roots_are_valid_until_the_former_ends(own_site: Site) -> None:
    ada, portal, job = (own_site.identity(name) for name in ("ada", "portal", "run-7"))
    token = make_token(portal, "lab", "serve", ["client"], HOUR, now())
    old = own_site.trust()
    site = renewed(own_site)
    site.issue("person", "eve", submit=True)
    eve, trust = site.identity("eve"), site.trust()
    assert trust.root != old.root and trust.roots == (trust.root, old.root)
    for who, purpose in ((ada, "login"), (job, "job-rank"), (eve, "login")):
        assert trust.verify(who.chain, purpose).name == who.name
    assert TokenVerifier(trust, "serve").verify(token, now()).name == "lab"
    assert TrustedSigners.load(["site"]).site == trust
    with pytest.raises(SecurityError, match="this site"):
        old.verify(eve.chain, "login")

    site.authority.revoke({ada.chain[0].serial_number})
    with pytest.raises(SecurityError, match="revoked"):
        site.trust().verify(ada.chain, "login")
    kept = (site.folder / "site" / FILE).read_bytes()
    succession.end_former(site.authority)
    write(site.folder / "site" / FILE, kept)  # put back by somebody: the list knows better
    trust = site.trust()
    assert trust.roots == (trust.root,) and trust.verify(eve.chain, "login")
    with pytest.raises(SecurityError, match="this site"):
        trust.verify(job.chain, "job-rank")


def test_a_root_that_has_a_successor_cannot_be_put_back(own_site: Site) -> None:
    folder = own_site.folder / "site"
    before = {path: path.read_bytes() for path in (folder / "root.pem", folder / "revoked.crl")}
    site = renewed(own_site)
    site.trust()
    succession.end_former(site.authority)
    site.trust()
    for path, content in before.items():
        write(path, content)
    with raises(SecurityError, match="rolled back", file=folder / "root.pem"):
        site.trust()


def test_nobody_else_can_name_a_former_root(own_site: Site) -> None:
    """Neither a changed file, nor one that another root has signed."""
    first = own_site.authority
    site = renewed(own_site)
    path = site.folder / "site" / FILE
    content = path.read_bytes()
    for changed in flips(content):
        write(path, changed)
        with pytest.raises(MpidlError):
            site.trust()
    from cryptography.hazmat.primitives.serialization import Encoding

    from mpidl.security.identity import jws
    from mpidl.security.identity.identity import TYPE

    write(path, jws.sign(TYPE, first.root.public_bytes(Encoding.DER), first.key).encode())
    with raises(SecurityError, match="signature", file=path):
        site.trust()


def test_a_second_change_waits_for_the_end_of_the_first(own_site: Site) -> None:
    site = renewed(own_site)
    with pytest.raises(ConfigError, match="earlier root"):
        renewed(site)
    succession.end_former(site.authority)
    again = renewed(site)
    assert check_path(again.identity("ada").chain, own_site.authority.root, "login", now())
    with pytest.raises(SecurityError):
        again.trust().verify(again.identity("ada").chain, "login")


def test_the_command_signs_the_policy_anew(own_site: Site, mpidl: Run) -> None:
    path = own_site.folder / "site" / "policy.toml"
    write(path, POLICY.encode())
    sign_policy(path, own_site.authority)
    mpidl("keys", "renew-root")
    assert load_policy(own_site.trust()).rules.version
    mpidl("keys", "show", "ada")
    mpidl("keys", "rotate", "ada")
    mpidl("keys", "renew-root", "--end-former")
    mpidl("keys", "show", "ada")
    assert "not issued" in mpidl("keys", "show", "bob", status=1)["error"]
    write(path, POLICY.encode() + b"# more\n")
    assert "changed" in mpidl("keys", "renew-root", status=1)["error"]


def test_an_agent_is_asked_once_for_each_key(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("MPIDL_PASSPHRASE_FILE", raising=False)
    script = tmp_path / "agent"
    script.write_text(f'#!/bin/sh\necho "$MPIDL_KEY" >> {tmp_path}/asked\necho "five $1 words"\n')
    script.chmod(0o700)
    monkeypatch.setenv("MPIDL_PASSPHRASE_COMMAND", f"{script} 'and more'")
    for what in ("ada", "ada", "bob"):
        assert keystore.ask_passphrase(what) == b"five and more words"
    assert (tmp_path / "asked").read_text() == "ada\nbob\n"


@pytest.mark.parametrize("command", ["false", "true", "/nowhere/agent", "echo 'a"])
def test_an_agent_that_fails_is_no_passphrase(command: str, monkeypatch: Any) -> None:
    monkeypatch.delenv("MPIDL_PASSPHRASE_FILE", raising=False)
    monkeypatch.setenv("MPIDL_PASSPHRASE_COMMAND", command)
    with raises(SecurityError, match="ada failed", where="MPIDL_PASSPHRASE_COMMAND"):
        keystore.ask_passphrase("ada")


def test_the_audit_log_is_for_those_who_may_read_it(
    own_site: Site, tmp_path: Path, mpidl: Run, monkeypatch: Any
) -> None:
    path = own_site.folder / "site" / "policy.toml"
    grant = '\n[[grants]]\nrole = "operator"\nsubjects = ["person:bob"]\n'
    write(path, b'version = 9\nsite = "cluster.example.org"\n' + grant.encode())
    sign_policy(path, own_site.authority)
    for who, said in (("bob", "no audit"), ("ada", "not audit")):
        settings = tmp_path / f"{who}.toml"
        settings.write_text(f'[security]\nenforce_policy = true\nidentity = "{who}"\n')
        monkeypatch.setenv("MPIDL_SECURITY", str(settings))
        assert said in mpidl("audit", "show", "--folder", tmp_path, status=1)["error"]
