"""Keys and certificates of a site: of people, services, nodes and jobs (docs/how-to/protection.md).

init makes the site's authority; issue certifies, also what request asks for on another machine,
where install takes the answer; revoke and rotate end certificates; renew-root replaces the root;
show checks and lists them; token makes a short-lived token for a client of a server.
"""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Annotated

from mpidl.cli.arguments import check_alone
from mpidl.cli.command import NOTHING, Command, Duty, Flag, JsonObject, Positional
from mpidl.extras import load_extra
from mpidl.log import logger

SECONDS = {"m": 60, "h": 3600, "d": 86400}


def seconds(text: str) -> int:
    """A time such as 30m, 12h or 90d, in seconds.

    Raises:
        argparse.ArgumentTypeError: It is none.
    """
    number, unit = text[:-1], text[-1:]
    if unit not in SECONDS or not (number.isascii() and number.isdigit()) or len(number) > 9:
        raise argparse.ArgumentTypeError(f"{text[:80]!r} is not a time: write 30m, 12h or 90d")
    return int(number) * SECONDS[unit]


Lifetime = Annotated[int | None, Flag(read=seconds)]
RootLifetime = Annotated[
    int | None,
    Flag(read=seconds, text="how long the root is valid, such as 3650d (default: 10 years)"),
]
ListDays = Annotated[
    float,
    Flag(metavar="DAYS", text="how long the list of revoked certificates is valid (default: 30)"),
]
Name = Annotated[str, Positional()]
Holder = Annotated[str | None, Flag(metavar="NAME")]


class KeysAction(Command, frozen=True):
    """Base of the actions: `mpidl.cli.key_actions` does them, in functions of their names."""

    def run(self) -> JsonObject:
        """Do it. Not collective: for one process."""
        action = next(name for name, kind in KeysCommand.ACTIONS.items() if kind is type(self))
        check_alone("mpidl keys")
        load_extra("cryptography", f"'mpidl keys {action}'")
        from mpidl.cli import key_actions
        from mpidl.security.authority.authority import check_list_days

        if hasattr(self, "list_days"):  # before anything is made, replaced or revoked
            check_list_days(self.list_days)
        result: JsonObject = getattr(key_actions, action.replace("-", "_"))(self)
        lines = result.pop("lines")
        for text in result.get("notes", []):
            logger.notice(text)
        if not self.json:
            print("\n".join(lines))
        return result


class InitKeys(KeysAction, frozen=True):
    """Make the authority of a site: its root, an empty list.

    Attributes:
        site: Name of the site, such as cluster.example.org.
    """

    DUTY = NOTHING

    site: Name
    lifetime: RootLifetime = None
    list_days: ListDays = 30


class NewKeysAction(KeysAction, frozen=True):
    """Base of those that make keys.

    Attributes:
        person: The name of a person.
        service: The name of a service, such as a server.
        node: The name of a machine.
        host: Name or address of a server; may be given several times.
        submit: Let the holder issue certificates for their own jobs.
        tokens: Let the holder sign tokens.
        no_passphrase: Do not encrypt the keys; for a service or node that starts unattended.
    """

    person: Holder = None
    service: Holder = None
    node: Holder = None
    host: tuple[str, ...] = ()
    submit: bool = False
    tokens: bool = False
    no_passphrase: bool = False


class RequestKeys(NewKeysAction, frozen=True, kw_only=True):
    """Make keys here, and a request for an authority.

    Attributes:
        out: File of the request.
    """

    DUTY = NOTHING
    EXACTLY_ONE = ("person", "service", "node")

    out: Path


class IssueKeys(NewKeysAction, frozen=True):
    """Certify a new person, service, node or job.

    Attributes:
        job: The name of a job, whose certificates its submitter signs (--by).
        request: The file that 'mpidl keys request' wrote.
        replace: With --request: issue certificates also where the name has valid ones.
        by: With --job: who submits it.
        out: Folder to write to (default: that of the name).
        lifetime: How long the certificates are valid, such as 12h or 90d (default: a year; for
            jobs: a day).
    """

    EXACTLY_ONE = ("person", "service", "node", "job", "request")
    DUTY = Duty(EXACTLY_ONE, "keys", absent="job", tells=("name", "serials"))

    job: Holder = None
    request: Annotated[Path | None, Flag(metavar="FILE")] = None
    replace: bool = False
    by: Holder = None
    out: Path | None = None
    lifetime: Lifetime = None


class InstallKeys(KeysAction, frozen=True):
    """Put requested certificates beside their keys.

    Attributes:
        name: Whose certificates they are.
        folder: The folder that 'mpidl keys issue --request' wrote.
    """

    DUTY = NOTHING

    name: Name
    folder: Annotated[Path, Positional()]


class RevokeKeys(KeysAction, frozen=True):
    """Revoke certificates, and sign a new list.

    Attributes:
        name: Revoke all certificates of this name (default: only sign a new list).
        serial: Number of a certificate or token to revoke; may be given several times.
    """

    DUTY = Duty(("name", "serial"), "keys", ("name", "serial"), tells=("revoked", "number"))

    name: Annotated[str | None, Positional()] = None
    serial: tuple[str, ...] = ()
    list_days: ListDays = 30


class RotateKeys(KeysAction, frozen=True):
    """New keys and certificates for a name.

    Attributes:
        name: Whose keys they are.
        revoke: Others may know the old keys: revoke them, and with them what they have signed, and
            running jobs.
        out: Write a request to this file, for an authority on another machine.
        lifetime: How long the certificates are valid, such as 90d (default: a year).
    """

    DUTY = Duty(("name",), "keys", absent="out", tells=("serials", "revoked"))

    name: Name
    revoke: bool = False
    out: Path | None = None
    lifetime: Lifetime = None
    list_days: ListDays = 30


class RenewRoot(KeysAction, frozen=True):
    """A new root; for a while both are valid.

    Attributes:
        end_former: Make no new root; revoke the former one and all that it has certified.
    """

    DUTY = Duty((), "keys", tells=("root", "number"))

    lifetime: RootLifetime = None
    end_former: bool = False
    list_days: ListDays = 30


class ShowKeys(KeysAction, frozen=True):
    """Check and list the site's and one's own certificates.

    Attributes:
        name: Show this name only.
    """

    DUTY = NOTHING

    name: Annotated[str | None, Positional()] = None


class MakeToken(KeysAction, frozen=True):
    """Make a short-lived token for a client of a server.

    Attributes:
        subject: The name of the client.
        by: The service that signs it; its keys were issued with --tokens.
        audience: The name of the server that it is for.
        role: A role that it is limited to; may be given several times.
        lifetime: How long it is valid, such as 30m or 8h, 24h at most (default: 1h).
        out: File to write, for you alone (mode 0600).
    """

    DUTY = Duty(("subject",), tells=("audience",))

    subject: Name
    by: Annotated[str, Flag(metavar="NAME")]
    audience: Annotated[str, Flag(metavar="SERVICE")]
    role: tuple[str, ...]
    out: Path
    lifetime: Annotated[int, Flag(read=seconds)] = 3600


class KeysCommand(Command, frozen=True):
    """The command; its actions have the options."""

    ACTIONS = {  # noqa: RUF012
        "init": InitKeys,
        "issue": IssueKeys,
        "request": RequestKeys,
        "install": InstallKeys,
        "revoke": RevokeKeys,
        "rotate": RotateKeys,
        "renew-root": RenewRoot,
        "show": ShowKeys,
        "token": MakeToken,
    }
