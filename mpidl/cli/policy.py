"""Check permissions against the site's access policy, or sign the policy file."""

from __future__ import annotations

import argparse
from datetime import datetime
from pathlib import Path
from typing import Annotated

from mpidl.base.extras import load_extra
from mpidl.base.files import reading, writing
from mpidl.cli.arguments import check_alone
from mpidl.cli.command import NOTHING, Command, Duty, Flag, JsonObject, Positional
from mpidl.errors import ConfigError, nearest
from mpidl.security.identity.subject import Subject
from mpidl.security.policy.policy import OBJECTS, SUBJECTS, Right, data_object, parse_policy

DENIED = 3  # exit status of a check that is not allowed


def moment(text: str) -> datetime:
    """Parse an ISO 8601 time, which must include a time zone."""
    try:
        time = datetime.fromisoformat(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"{text[:80]!r} is not a time") from error
    if time.tzinfo is None:
        raise argparse.ArgumentTypeError(f"{text!r} has no time zone: add +00:00 for UTC")
    return time


class CheckPolicy(Command, frozen=True):
    """Check whether a subject has a permission, and explain why (exit status 3 if denied).

    Attributes:
        subject: The subject as kind:name, such as person:ada, job:run7 or token:lab.
        right: The permission to check.
        object: The dataset folder or model to access.
        submitter: For a job: the identity that submitted it.
        issuer: For a token: the identity that signed it, such as service:portal.
        role: A role to which a token is limited; may be given several times.
        site: The subject's site (default: the policy's).
        at: Time of the access, such as 2026-01-31T09:00+00:00 (default: now).
        draft: Check against this policy file, which may be unsigned.
    """

    ACCESS = NOTHING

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
            name = data_object(Path(name))
        subject = self._subject(policy.rules.site)
        decision = policy.check(subject, self.right, name, self.at)
        if not self.json:
            print(decision)
        result = {"allowed": decision.allowed, "subject": str(subject), "right": decision.right}
        more = {"object": decision.object, "reason": decision.reason}
        return result | more | {"status": 0 if decision.allowed else DENIED}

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

    # Needs no permission: an edited policy is not yet valid, and signing requires the root key.
    ACCESS = Duty(("file",), tells=("version",))

    file: Annotated[Path, Positional()]

    def run(self) -> JsonObject:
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
    """The `mpidl policy` command, which dispatches to its subcommands."""

    ACTIONS = {"check": CheckPolicy, "sign": SignPolicy}  # noqa: RUF012
