"""The site's policy: explain who may do what, and sign the file (docs/how-to/protection.md)."""

from __future__ import annotations

import argparse
from datetime import datetime
from pathlib import Path
from typing import Annotated

from mpidl.cli.arguments import check_alone
from mpidl.cli.command import NOTHING, Command, Duty, Flag, JsonObject, Positional
from mpidl.errors import ConfigError, nearest
from mpidl.extras import load_extra
from mpidl.files import reading, writing
from mpidl.security.identity.subject import Subject
from mpidl.security.policy.policy import OBJECTS, SUBJECTS, Right, parse_policy

DENIED = 3  # exit status of a check that is not allowed


def moment(text: str) -> datetime:
    """A time with its time zone.

    Raises:
        argparse.ArgumentTypeError: It is none.
    """
    try:
        found = datetime.fromisoformat(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"{text[:80]!r} is not a time") from error
    if found.tzinfo is None:
        raise argparse.ArgumentTypeError(f"{text!r} has no time zone: add +00:00 for UTC")
    return found


class CheckPolicy(Command, frozen=True):
    """Whether a subject may do something, and why (exit status 3: it may not).

    Attributes:
        subject: Kind:name, such as person:ada, job:run7, token:lab.
        right: The right that is needed.
        object: Data set (a folder) or model.
        submitter: Who has submitted a job.
        issuer: Who has signed a token, as service:portal.
        role: A role to which a token is limited; may be given several times.
        site: The subject's site (default: the policy's).
        at: When, as 2026-01-31T09:00+00:00 (default: now).
        draft: A policy that need not be signed yet.
    """

    DUTY = NOTHING

    subject: Annotated[str, Positional()]
    right: Annotated[Right, Positional()]
    object: Annotated[str, Positional()] = ""
    submitter: str = ""
    issuer: str = ""
    role: tuple[str, ...] = ()
    site: str | None = None
    at: Annotated[datetime | None, Flag(read=moment)] = None
    draft: Annotated[Path | None, Flag(metavar="FILE")] = None

    def run(self) -> JsonObject:
        """Decide. Not collective: for one process."""
        check_alone("mpidl policy")
        if self.draft is not None:
            with reading(self.draft):
                policy = parse_policy(self.draft.read_bytes(), str(self.draft))
        else:
            load_extra("cryptography", "checking the policy's signature")
            from mpidl.security.identity.identity import SiteTrust
            from mpidl.security.policy.access import load_policy

            policy = load_policy(SiteTrust.load())
        name = self.object
        if OBJECTS.get(self.right) == "data" and Path(name).is_dir() and name:
            from mpidl.security.policy.policy import data_object

            name = data_object(Path(name))
        subject = self._subject(policy.rules.site)
        decision = policy.check(subject, self.right, name, self.at)
        if not self.json:
            print(decision)
        found = {"allowed": decision.allowed, "subject": str(subject), "right": decision.right}
        more = {"object": decision.object, "reason": decision.reason}
        return found | more | {"status": 0 if decision.allowed else DENIED}

    def _subject(self, site: str) -> Subject:
        kind, _, name = self.subject.partition(":")
        if kind not in SUBJECTS or not name:
            raise ConfigError(
                f"{self.subject[:80]!r} is not a subject: write kind:name",
                where="mpidl policy check",
                remedy=nearest(kind, SUBJECTS),
            )
        submitter, issuer = self.submitter, self.issuer
        return Subject(
            self.site or site, kind, name, submitter=submitter, issuer=issuer, roles=self.role
        )


class SignPolicy(Command, frozen=True):
    """Sign a policy with the site's root key.

    Attributes:
        file: The policy.
    """

    # a policy that was changed cannot be asked; who has the root's key can sign another one
    DUTY = Duty(("file",), tells=("version",))

    file: Annotated[Path, Positional()]

    def run(self) -> JsonObject:
        """Sign. Not collective: for one process."""
        check_alone("mpidl policy")
        load_extra("cryptography", "signing a policy")
        from mpidl.security.authority.authority import open_authority
        from mpidl.security.policy.access import sign_policy, signature_file

        with reading(self.file):  # before anybody types a passphrase
            parse_policy(self.file.read_bytes(), str(self.file))
        with writing(signature_file(self.file)):
            policy = sign_policy(self.file, open_authority())
        if not self.json:
            print(f"signed version {policy.rules.version}: {signature_file(self.file)}")
        return {"version": policy.rules.version, "signature": str(signature_file(self.file))}


class PolicyCommand(Command, frozen=True):
    """The command; its actions have the options."""

    ACTIONS = {"check": CheckPolicy, "sign": SignPolicy}  # noqa: RUF012
