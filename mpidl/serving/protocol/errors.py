"""Errors that are returned to clients, each with an HTTP status and a gRPC status code."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, ClassVar

from mpidl.errors import UNDECODABLE, MpidlError
from mpidl.files.nesting import find_nesting_problem

TIMED_OUT = "server.worker_timeout"  # in the message for a request that clients must not repeat


class ServingError(MpidlError):
    """A request failed. The message is sent to the client.

    Attributes:
        status: The HTTP status code.
        code: The name of the gRPC status code.
    """

    status: ClassVar[int] = 500
    code: ClassVar[str] = "INTERNAL"

    def __init__(self, what: str, *, where: str = "", **fields: Any) -> None:
        # By default the message has no prefix, even if `setting` or `file` is given
        super().__init__(what, where=where, **fields)

    @property
    def text(self) -> str:
        """Return the message in one line."""
        head = f"{self.where}: {self.what}" if self.where else str(self.what)
        return f"{head}; {self.remedy}" if self.remedy else head


class InvalidRequest(ServingError):
    """The request is malformed, or does not fit the model."""

    status, code = 400, "INVALID_ARGUMENT"


class TooLong(InvalidRequest):
    """A text has more tokens than the model's context length."""


class UnsupportedParameter(InvalidRequest):
    """The request sets a parameter that is not implemented."""


class NotFound(ServingError):
    """There is no such model, version or address."""

    status, code = 404, "NOT_FOUND"


class UnknownModel(NotFound):
    """There is no model of this name."""


class TooLarge(ServingError):
    """The request exceeds a size limit."""

    status, code = 413, "RESOURCE_EXHAUSTED"


class Misdirected(ServingError):
    """The request names the instance id of another server."""

    status, code = 421, "FAILED_PRECONDITION"


class Unsupported(ServingError):
    """The request uses a part of the protocol that is not implemented."""

    status, code = 501, "UNIMPLEMENTED"


class Unavailable(ServingError):
    """A temporary failure: a full queue, a timeout, or a model or rank that is unavailable."""

    status, code = 503, "UNAVAILABLE"


class Unauthenticated(ServingError):
    """The client's credentials are missing or invalid."""

    status, code = 401, "UNAUTHENTICATED"


class Forbidden(ServingError):
    """The client lacks the required right."""

    status, code = 403, "PERMISSION_DENIED"


class TooMany(ServingError):
    """The client exceeded a rate limit or is locked out.

    Attributes:
        retry_after: Seconds after which the limit allows another request.
    """

    status, code = 429, "RESOURCE_EXHAUSTED"

    def __init__(self, what: str, *, retry_after: float = 1.0, **fields: Any) -> None:
        super().__init__(what, **fields)
        self.retry_after = retry_after


def other_instance() -> Misdirected:
    """Return the error for a request that was meant for another server process."""
    what = "the request names the instance id of another server"
    return Misdirected(what, remedy="read that server's endpoint.json again")


def invalid_input(name: str, problem: str, remedy: str = "") -> InvalidRequest:
    """Return the error for an input tensor, truncating its untrusted name."""
    return InvalidRequest(f"input {name[:80]!r} {problem}", remedy=remedy, column=name[:80])


@contextmanager
def parsing_json(body: bytes | bytearray | memoryview) -> Iterator[None]:
    """Check the nesting of a body, and convert decoding errors in the block to InvalidRequest."""
    if problem := find_nesting_problem(body):
        raise InvalidRequest(f"failed to parse the request JSON: it {problem}")
    try:
        yield
    except UNDECODABLE as error:
        raise InvalidRequest(f"failed to parse the request JSON: {str(error)[:300]}") from error
