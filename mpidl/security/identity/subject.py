"""The authenticated subject of a certificate or token, used in policy checks and audit records."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime


@dataclass(frozen=True)
class Subject:
    """The holder of a valid certificate chain or token.

    Attributes:
        site: The site that certified the subject.
        kind: The kind of certificate holder ("person", "service", "node", "job"), or "token".
        submitter: For a job, the person or service that submitted it; otherwise empty.
        serial: Hexadecimal serial number of the certificate, or id of the token.
        expires: Expiry time of the certificate or token.
        issuer: For a token, its signer, such as "service:portal"; otherwise empty.
        roles: The roles that a token is limited to.
    """

    site: str
    kind: str
    name: str
    serial: str = ""
    expires: datetime | None = None
    submitter: str = ""
    issuer: str = ""
    roles: tuple[str, ...] = ()

    def __str__(self) -> str:
        above = f" of {self.submitter}" if self.submitter else ""
        above = f" of {self.issuer}" if self.issuer else above
        return f"{self.kind}:{self.name}{above}"
