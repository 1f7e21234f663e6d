"""Every attempt is rejected with the error and the audit record that attempts.md lists.

`python -m tests.unit.security.test_table` prints the table, with the key term of each reason.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from mpidl.errors import MpidlError
from mpidl.security.identity import keystore
from mpidl.security.identity.subject import Subject
from mpidl.security.policy.access import SiteFiles
from mpidl.serving.access.rules import Peer
from mpidl.serving.access.secured import SecuredAccess
from mpidl.serving.settings import SecuritySettings
from mpidl.storage.journal import Journal, audited
from tests.unit.security.attacks import ATTACKS
from tests.unit.security.attempts import GRANT, OTHERS, Attempt, policy
from tests.unit.security.site import Site, make_site

pytestmark = pytest.mark.ci

PAGE = Path(__file__).with_name("attempts.md")
COMMANDS = {"login": "client", "tokens": "client", "server": "serve", "job-rank": "train"}
COMMANDS |= {"seal": "seal", "sign": "verify"}


def shown(make: Any, use: Any) -> Callable[[Site], Subject]:
    """Shows certificates."""
    return lambda site: site.trust().verify(make(site), use)


TABLE: dict[str, Attempt] = {
    f"{name}, for {use}": (shown(make, use), why, COMMANDS[use])
    for name, (make, use, why) in ATTACKS.items()
} | OTHERS


class Heard:
    """Stands for an audit log."""

    def __init__(self) -> None:
        self.records: list[tuple[str, dict[str, Any]]] = []

    def add(self, action: str, **fields: Any) -> str:
        self.records.append((action, fields))
        return ""

    def close(self) -> None:
        """It has no file."""


def meet(site: Site, act: Callable[[Site], Any], command: str) -> None:
    """Let a command meet with an attempt."""
    if command == "audit":
        act(site)
    with audited("serve" if command == "client" else command, None, "") as task:
        if command != "client":
            act(site)
            return
        policy(site, GRANT + GRANT.replace("person:ada", "token:*"))
        own, settings = site.identity("portal"), SecuritySettings(identity="portal")
        server = SecuredAccess(own, SiteFiles(), settings, task.tell)
        server._identify = lambda peer: act(site)  # type: ignore[method-assign]
        server.require(server.authenticate_peer(Peer("10.0.0.2")), "load", "cnn")


def row(site: Site, attempt: str, patch: pytest.MonkeyPatch) -> str:
    """Make an attempt; the line of the table with what has become of it."""
    act, reason, command = TABLE[attempt]
    log: Any = Heard()
    patch.setattr(Journal, "open", lambda security, context: Journal(log))
    with pytest.raises(MpidlError) as caught:
        meet(site, act, command)
    assert caught.value.remedy or command == "audit"
    line, said = "none: `mpidl audit verify` finds it", caught.value.what
    for action, fields in log.records:
        if fields.get("decision") in ("denied", "failed"):
            line = f"`{action}`, {fields['decision']}"
            said += fields["details"].get("error", "")
            break
    assert reason in said
    return f"| {attempt} | {reason} | {line} |"


@pytest.mark.parametrize("attempt", TABLE)
def test_attempts_are_refused_and_recorded(
    own_site: Site, monkeypatch: pytest.MonkeyPatch, attempt: str
) -> None:
    _, term, record = cells(row(own_site, attempt, monkeypatch))
    reason, documented = documented_rows()[attempt]
    assert term in reason and record == documented


def cells(line: str) -> list[str]:
    return line.strip("| ").split(" | ")


@cache
def documented_rows() -> dict[str, list[str]]:
    """Return the reason and the audit record that the page lists for each attempt."""
    table = PAGE.read_text().partition(HEADING)[2].partition("\n\n")[0]
    return {attempt: rest for attempt, *rest in map(cells, table.splitlines())}


def test_the_table_of_the_page_has_no_other_rows() -> None:
    assert documented_rows().keys() == TABLE.keys() and len(TABLE) > 40


HEADING = "| attempt | refused with | audit log |\n| --- | --- | --- |\n"

if __name__ == "__main__":
    keystore.SCRYPT_COST, keystore.SCRYPT_PARALLEL = 1 << 4, 1
    with TemporaryDirectory() as place, pytest.MonkeyPatch.context() as patch:
        whole = make_site(Path(place), patch)
        print(HEADING, end="")
        for number, name in enumerate(TABLE):
            copy = whole.copy(Path(place) / str(number))
            copy.use(patch)
            with pytest.MonkeyPatch.context() as own:
                print(row(copy, name, own))
