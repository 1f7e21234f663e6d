"""Role-based access control: a signed TOML file of roles and grants that denies by default.

    version = 3                         # grows with each change
    site = "cluster.example.org"

    [roles.annotator]                   # in addition to the built-in ROLES
    rights = ["read /project/ct/**", "infer segment-*"]

    [[grants]]
    role = "researcher"
    subjects = ["person:ada", "job:*"]  # kind:name
    submitters = ["ada"]                # of jobs
    data = ["/project/ct/**"]           # narrows the role's patterns
    days = ["mon", "tue"]               # in UTC
    hours = "08:00-18:00"

Subjects are those that `SiteTrust.verify` and `TokenVerifier.verify` return. A token has a role if
it lists that role and a grant gives the role to the token's subject.

A dataset is named by the resolved absolute path of its folder (`data_object`), a model by its name.
In patterns, `*` matches any characters but '/', and a `**` component matches zero or more folders.
"""

from __future__ import annotations

import fnmatch
import re
import tomllib
import unicodedata
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any, Literal, get_args

import msgspec

from mpidl.base.files import read_error
from mpidl.base.files.decoding import decode_tree
from mpidl.errors import ConfigError, SecurityError, at_place, nearest
from mpidl.security.identity.subject import Subject

LONGEST = 1024
MAX_PARTS = 64
_SPECIAL = set("*?[]\\")


def check_object(name: str) -> str:
    """Validate and return a dataset or model name. Raises SecurityError if it is not canonical."""
    if not _is_canonical(name) or _SPECIAL & set(name):
        raise SecurityError(
            f"{name[:100]!r} is not a valid dataset or model name",
            where="policy",
            remedy="name it without '..', '//', '*', backslashes and control characters",
        )
    return name


def check_pattern(pattern: str, where: str) -> str:
    """Validate and return a glob pattern for datasets or models. Raises ConfigError if invalid."""
    parts = pattern.split("/")
    stars = any("**" in part and part != "**" for part in parts) or "**/**" in pattern
    if not _is_canonical(pattern) or (_SPECIAL - {"*"}) & set(pattern) or stars:
        raise ConfigError(
            f"{pattern[:100]!r} is not a valid pattern of datasets or models",
            where=where,
            remedy="write '*' for any characters and '/**' for all folders below; no '..', '//', "
            "'?', '[', backslashes and control characters",
        )
    return pattern


def _is_canonical(text: str) -> bool:
    """Return whether a name or pattern is canonical: printable NFC without ".", ".." or "//"."""
    parts = text.removeprefix("/").split("/")
    return (
        0 < len(text) <= LONGEST
        and len(parts) <= MAX_PARTS
        and text.isprintable()
        and text == unicodedata.normalize("NFC", text)
        and not any(part in ("", ".", "..") or part != part.strip() for part in parts)
    )


def matches(pattern: str, name: str) -> bool:
    """Return whether a validated name matches a validated pattern."""
    parts = name.split("/")
    # reached[n]: the pattern's parts so far match the first n parts of the name
    reached = [True] + [False] * len(parts)
    for want in pattern.split("/"):
        if want == "**":
            first = reached.index(True) if True in reached else len(reached)
            reached = [first <= count for count in range(len(reached))]
        else:
            reached = [False] + [
                before and _matches_component(part, want)
                for before, part in zip(reached, parts, strict=False)
            ]
    return reached[-1]


def _matches_component(part: str, want: str) -> bool:
    """Match one path component with a glob. An empty component (the root) matches only itself."""
    return bool(part) == bool(want) and fnmatch.fnmatchcase(part, want)


def data_object(folder: Path) -> str:
    """Return the name that the policy uses for a dataset: its absolute path with links resolved."""
    try:
        return check_object(str(folder.resolve(strict=True)))
    except OSError as error:
        raise read_error(error, folder) from error


Right = Literal["train", "resume", "read", "export", "infer", "load", "metrics", "audit", "keys"]
Day = Literal["mon", "tue", "wed", "thu", "fri", "sat", "sun"]

RIGHTS: tuple[Right, ...] = get_args(Right)
DAYS: tuple[Day, ...] = get_args(Day)
OBJECTS: dict[str, Literal["data", "models"]] = {
    "read": "data",
    "infer": "models",
    "load": "models",
}
SUBJECTS = ("person", "service", "node", "job", "token")
# Built-in roles, used unless the file redefines them. A grant can narrow their data and models.
ROLES: dict[str, tuple[str, ...]] = {
    "admin": tuple(f"{right} **" if right in OBJECTS else right for right in RIGHTS),
    "operator": ("load **", "infer **", "metrics", "audit"),
    "researcher": ("train", "resume", "read **", "export", "infer **", "metrics"),
    "member": ("read **", "infer **", "metrics"),
    "client": ("infer **",),
}
MAX_BYTES = 256 << 10
DOCUMENTS = "see docs/reference/security/policy.md"

Word = Annotated[str, msgspec.Meta(pattern=r"\A[a-z0-9](?:[a-z0-9._-]{0,62}[a-z0-9])?\Z")]
Text = Annotated[str, msgspec.Meta(min_length=1, max_length=1024)]
Subjects = Annotated[
    str,
    msgspec.Meta(pattern=rf"\A(?:{'|'.join(SUBJECTS)}):[a-z0-9*](?:[a-z0-9._*-]{{0,63}})\Z"),
]
Hours = Annotated[
    str, msgspec.Meta(pattern=r"\A(?:[01]\d|2[0-3]):[0-5]\d-(?:[01]\d|2[0-3]):[0-5]\d\Z")
]
Few = msgspec.Meta(max_length=1024)
Some = msgspec.Meta(min_length=1, max_length=1024)


class Role(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """A named set of rights, such as "train" or "read /project/**"."""

    rights: Annotated[tuple[Text, ...], Some]


class Grant(msgspec.Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """Gives a role to subjects if all its conditions hold.

    Attributes:
        subjects: Patterns of the form "kind:name", such as "person:ada", that select who gets the
            role. `*` matches any characters.
        data: Patterns that narrow the role's datasets; empty: no further restriction.
        models: Patterns that narrow the role's models; empty: no further restriction.
        sites: Sites that the subjects may belong to; empty: the policy's site.
        submitters: Patterns for the name of the user who submitted the job; empty: anyone.
        issuers: Who must have signed a token, such as "service:portal"; empty: any valid signer.
        since: Start of the grant, with time zone.
        until: End of the grant (exclusive), with time zone.
        days: Days of the week in UTC; empty: every day.
        hours: Time of day in UTC, such as "08:00-18:00" (end exclusive). May wrap past midnight.
    """

    role: Word
    subjects: Annotated[tuple[Subjects, ...], Some]
    data: Annotated[tuple[Text, ...], Few] = ()
    models: Annotated[tuple[Text, ...], Few] = ()
    sites: Annotated[tuple[Word, ...], Few] = ()
    submitters: Annotated[tuple[Text, ...], Few] = ()
    issuers: Annotated[tuple[Text, ...], Few] = ()
    since: Annotated[datetime, msgspec.Meta(tz=True)] | None = None
    until: Annotated[datetime, msgspec.Meta(tz=True)] | None = None
    days: Annotated[tuple[Day, ...], Few] = ()
    hours: Hours | None = None


class Rules(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The contents of policy.toml.

    Attributes:
        version: Must increase with each change; an older version than one already seen is rejected.
        roles: Custom roles. A role with a built-in name replaces the built-in role.
    """

    version: Annotated[int, msgspec.Meta(ge=1, le=1 << 53)]
    site: Word
    roles: Annotated[dict[Word, Role], Few] = {}
    grants: Annotated[tuple[Grant, ...], msgspec.Meta(max_length=4096)] = ()


@dataclass(frozen=True)
class Decision:
    """The result of a policy check.

    Attributes:
        object: The dataset or model; empty for rights without an object.
        reason: The grant that allows the action, or the reason why each of the subject's grants
            does not allow it.
    """

    allowed: bool
    subject: Subject
    right: Right
    object: str
    reason: str

    def __str__(self) -> str:
        verdict = "may" if self.allowed else "may not"
        what = f"{self.right} {self.object}".rstrip()
        return f"{self.subject} {verdict} {what}: {self.reason}"


@dataclass(frozen=True)
class Policy:
    """A parsed and validated policy.

    Attributes:
        roles: For each role and permission, the patterns of the datasets or models that it applies
            to ("" if the permission applies to neither).
    """

    rules: Rules
    roles: dict[str, dict[Right, tuple[str, ...]]]

    def check(
        self, subject: Subject, right: str, object: str = "", at: datetime | None = None
    ) -> Decision:
        """Decide whether a subject has a right, and give the reason.

        Args:
            subject: The result of `SiteTrust.verify` or `TokenVerifier.verify`.
            right: One of `RIGHTS`.
            object: The dataset or model, for rights that have an object.
            at: Timezone-aware time of the action; by default now.

        Raises:
            ConfigError: The right is unknown, or `object` is missing or not expected.
            SecurityError: `object` is not a canonical name.
        """
        known = check_right(right, bool(object))
        if object:
            check_object(object)
        near = []
        for number, grant in enumerate(self.rules.grants, 1):
            lacks = self._denial_reason(grant, subject, known, object, at or datetime.now(UTC))
            rule = f"grant {number} (role {grant.role})"
            if lacks is None:
                return Decision(True, subject, known, object, rule)
            near += [f"{rule}: {lacks}"] if lacks else []
        reason = "; ".join(near[:MAX_NEAR]) or "no grant has that subject"
        return Decision(False, subject, known, object, reason)

    def require(
        self, subject: Subject, right: str, object: str = "", at: datetime | None = None
    ) -> Decision:
        """Like `check`, but raise SecurityError if the action is denied."""
        decision = self.check(subject, right, object, at)
        if not decision.allowed:
            raise SecurityError(
                str(decision),
                where=f"policy, version {self.rules.version}",
                remedy="ask the site's administrator to grant it ('mpidl policy check' explains)",
            )
        return decision

    def _denial_reason(
        self, grant: Grant, subject: Subject, right: Right, object: str, at: datetime
    ) -> str | None:
        """Return the reason why a grant does not allow an action, or None if the grant allows it.

        The reason is "" if the grant does not apply to this subject.
        """
        if not any(is_subject(pattern, subject) for pattern in grant.subjects):
            return ""
        granted = self.roles[grant.role].get(right)
        if granted is None:
            return f"the role has no right {right!r}"
        narrowed = getattr(grant, OBJECTS[right]) if object else ()
        for patterns in (granted, narrowed or granted):
            if object and not any(matches(pattern, object) for pattern in patterns):
                return f"{object} is not among {', '.join(patterns[:MAX_NEAR])}"
        return _unmet_condition(grant, subject, self.rules.site, at)


MAX_NEAR = 8  # grants or patterns that an explanation names


def check_right(right: str, has_object: bool) -> Right:
    """Validate the name of a permission, and return it as a `Right`.

    Raises:
        ConfigError: The permission is unknown, or `has_object` is wrong: it must be true exactly
            for the permissions that apply to a dataset or model.
    """
    known = next((each for each in RIGHTS if each == right), None)
    if known is None:
        raise ConfigError(
            f"there is no right {right[:80]!r} among the permissions that a policy can grant",
            remedy=nearest(right, RIGHTS),
        )
    if has_object != (known in OBJECTS):
        what = OBJECTS.get(known, "data")
        lacks = (
            f"needs the name of one of the {what}"
            if known in OBJECTS
            else "has no object, so it takes no dataset or model name"
        )
        raise ConfigError(f"the access right {known!r} {lacks}", remedy=DOCUMENTS)
    return known


def is_subject(pattern: str, subject: Subject) -> bool:
    """Return whether a subject matches a validated "kind:name" pattern."""
    kind, _, name = pattern.partition(":")
    return kind == subject.kind and fnmatch.fnmatchcase(subject.name, name)


def _unmet_condition(grant: Grant, subject: Subject, site: str, at: datetime) -> str | None:
    """Describe the first condition of a grant that does not hold, or return None."""
    when = at.astimezone(UTC)
    if subject.site not in (grant.sites or (site,)):
        return f"the subject belongs to the site {subject.site}"
    if subject.kind == "token" and grant.role not in subject.roles:
        return "the token is not for that role"
    if not _listed(subject.submitter, grant.submitters):
        return f"it is not submitted by {' or '.join(grant.submitters)}"
    if not _listed(subject.issuer, grant.issuers):
        return f"it is not signed by {' or '.join(grant.issuers)}"
    if grant.since is not None and when < grant.since:
        return f"it begins at {grant.since}"
    if grant.until is not None and when >= grant.until:
        return f"it ended at {grant.until}"
    if grant.days and DAYS[when.weekday()] not in grant.days:
        return f"it applies on {', '.join(grant.days)}"
    if grant.hours and not _within(grant.hours, f"{when:%H:%M}"):
        return f"it applies from {grant.hours} UTC"
    return None


def _listed(name: str, patterns: tuple[str, ...]) -> bool:
    return not patterns or any(name and fnmatch.fnmatchcase(name, each) for each in patterns)


def _within(hours: str, now: str) -> bool:
    start, _, end = hours.partition("-")
    return start <= now < end if start <= end else now >= start or now < end


def parse_policy(content: bytes, where: str) -> Policy:
    """Parse a policy file. Raises ConfigError if it is malformed or uses unknown names."""
    try:
        if len(content) > MAX_BYTES:
            raise ValueError(f"it has more than {MAX_BYTES} bytes")
        rules = decode_tree(tomllib.loads(content.decode()), Rules)
    except msgspec.ValidationError as error:
        raise ConfigError(
            ": ".join(reversed(at_place(error))), file=where, remedy=DOCUMENTS
        ) from error
    except (ValueError, RecursionError) as error:
        raise ConfigError(
            f"is not a valid policy: {error}", file=where, remedy=DOCUMENTS
        ) from error
    entries = {name: role.rights for name, role in rules.roles.items()}
    try:
        roles = {
            name: _rights(entries, f"{where}, roles.{name}")
            for name, entries in (ROLES | entries).items()
        }
        for number, grant in enumerate(rules.grants, 1):
            _check_grant(grant, roles, f"{where}, grants, number {number}")
    except ConfigError as error:
        raise error.replace(file=where) from error
    return Policy(rules, roles)


def _rights(entries: tuple[str, ...], where: str) -> dict[Right, tuple[str, ...]]:
    """Parse "right pattern" strings into the object patterns of each right."""
    rights: dict[Right, tuple[str, ...]] = {}
    for text in entries:
        word, _, pattern = text.partition(" ")
        try:
            right = check_right(word, bool(pattern))
        except ConfigError as error:
            raise error.replace(where=where) from error
        if pattern:
            check_pattern(pattern, where)
        rights[right] = (*rights.get(right, ()), pattern)
    return rights


def _check_grant(grant: Grant, roles: dict[str, Any], where: str) -> None:
    if grant.role not in roles:
        raise ConfigError(
            f"there is no role {grant.role!r} in the policy",
            where=where,
            remedy=nearest(grant.role, roles),
        )
    for pattern in (*grant.data, *grant.models):
        check_pattern(pattern, where)
    for pattern in (*grant.submitters, *grant.issuers):
        if not _NAMES.fullmatch(pattern):
            raise ConfigError(
                f"{pattern[:80]!r} matches no possible subject",
                where=where,
                remedy="write names in lowercase, with '*' for any characters",
            )
    if grant.since is not None and grant.until is not None and grant.since >= grant.until:
        raise ConfigError(
            "the grant ends before it begins", where=where, remedy="correct 'since' or 'until'"
        )


_NAMES = re.compile(r"(?:(?:person|service):)?[a-z0-9*][a-z0-9._*-]{0,63}")
