"""Manage the keys and certificates of people, services, nodes and jobs.

Create the site's certificate authority with 'keys init', then certificates with 'keys issue'. If
the authority is on another machine, run 'keys request' here, 'keys issue --request' on that
machine, and then 'keys install' here.
"""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Annotated

from mpidl.base.extras import load_extra
from mpidl.base.log import logger
from mpidl.cli.arguments import check_alone
from mpidl.cli.command import NOTHING, Command, Duty, Flag, JsonObject, Positional

SECONDS = {"m": 60, "h": 3600, "d": 86400}


def seconds(text: str) -> int:
    """Parse a duration such as 30m, 12h or 90d and return it in seconds."""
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
    Flag(metavar="DAYS", text="validity of the certificate revocation list (default: 30)"),
]
Name = Annotated[str, Positional()]
Holder = Annotated[str | None, Flag(metavar="NAME")]


class KeysAction(Command, frozen=True):
    """Base class of the `mpidl keys` subcommands, which `key_actions` implements."""

    def run(self) -> JsonObject:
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
    """Create a site's certificate authority: a root certificate and an empty revocation list.

    Attributes:
        site: Name of the site, such as cluster.example.org.
    """

    ACCESS = NOTHING

    site: Name
    lifetime: RootLifetime = None
    list_days: ListDays = 30


class NewKeysAction(KeysAction, frozen=True):
    """Base class of the subcommands that generate keys.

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
    """Generate keys and a certificate request for an authority on another machine.

    Attributes:
        out: File to write the request to.
    """

    ACCESS = NOTHING
    EXACTLY_ONE = ("person", "service", "node")

    out: Path


class IssueKeys(NewKeysAction, frozen=True):
    """Issue certificates for a person, service, node or job.

    Attributes:
        job: The name of a job, whose certificates its submitter signs (--by).
        request: The file that 'mpidl keys request' wrote.
        replace: With --request: issue certificates even if the name already has valid ones. With
            --job: renew the job's certificates, and keep its keys.
        by: With --job: the identity that submits the job.
        out: Folder to write to (default: the identity's key folder).
        lifetime: How long the certificates are valid, such as 12h or 90d (default: a year; for
            jobs: a day).
    """

    EXACTLY_ONE = ("person", "service", "node", "job", "request")
    ACCESS = Duty(EXACTLY_ONE, "keys", absent="job", tells=("name", "serials"))

    job: Holder = None
    request: Annotated[Path | None, Flag(metavar="FILE")] = None
    replace: bool = False
    by: Holder = None
    out: Path | None = None
    lifetime: Lifetime = None


class InstallKeys(KeysAction, frozen=True):
    """Install the certificates that were issued for a request.

    Attributes:
        name: The identity that the certificates belong to.
        folder: The folder that 'mpidl keys issue --request' wrote.
    """

    ACCESS = NOTHING

    name: Name
    folder: Annotated[Path, Positional()]


class RevokeKeys(KeysAction, frozen=True):
    """Revoke certificates and sign a new certificate revocation list (CRL).

    Attributes:
        name: Revoke all certificates of this name (default: only sign a new list).
        serial: Serial number of a certificate or token to revoke; may be given several times.
    """

    ACCESS = Duty(("name", "serial"), "keys", ("name", "serial"), tells=("revoked", "number"))

    name: Annotated[str | None, Positional()] = None
    serial: tuple[str, ...] = ()
    list_days: ListDays = 30


class RotateKeys(KeysAction, frozen=True):
    """Replace the keys and certificates of an identity.

    Attributes:
        name: The identity whose keys are replaced.
        revoke: Also revoke the old keys, if they may be compromised. This invalidates their
            signatures and running jobs.
        out: Write a request to this file, for an authority on another machine.
        lifetime: How long the certificates are valid, such as 90d (default: a year).
    """

    ACCESS = Duty(("name",), "keys", absent="out", tells=("serials", "revoked"))

    name: Name
    revoke: bool = False
    out: Path | None = None
    lifetime: Lifetime = None
    list_days: ListDays = 30


class RenewRoot(KeysAction, frozen=True):
    """Create a new root certificate. The previous root stays valid until --end-former.

    Attributes:
        end_former: Revoke the previous root and all its certificates instead of creating a root.
    """

    ACCESS = Duty((), "keys", tells=("root", "number"))

    lifetime: RootLifetime = None
    end_former: bool = False
    list_days: ListDays = 30


class ShowKeys(KeysAction, frozen=True):
    """Check and list the site's certificates and your own.

    Attributes:
        name: Show this name only.
    """

    ACCESS = NOTHING

    name: Annotated[str | None, Positional()] = None


class MakeToken(KeysAction, frozen=True):
    """Make a short-lived token for a client of a server.

    Attributes:
        subject: The name of the client.
        by: The service that signs it; its keys were issued with --tokens.
        audience: The name of the server that accepts the token.
        role: Limit the token to this role; may be given several times.
        lifetime: Validity of the token, such as 30m or 8h, at most 24h (default: 1h).
        out: File to write, readable only by you (mode 0600).
    """

    ACCESS = Duty(("subject",), tells=("audience",))

    subject: Name
    by: Annotated[str, Flag(metavar="NAME")]
    audience: Annotated[str, Flag(metavar="SERVICE")]
    role: tuple[str, ...]
    out: Path
    lifetime: Annotated[int, Flag(read=seconds)] = 3600


class KeysCommand(Command, frozen=True):
    """The `mpidl keys` command, which dispatches to its subcommands."""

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
