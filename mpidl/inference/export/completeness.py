"""Stops an export that would lack a part of the trained model, unless the user accepts that."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from mpidl.base.log import logger
from mpidl.errors import ConfigError

INCOMPLETE = "--incomplete"
_is_accepted = ContextVar("accepts_incomplete_export", default=False)


@contextmanager
def accepting_incomplete(is_accepted: bool) -> Iterator[None]:
    """Apply the value of --incomplete to the exports in a `with` block."""
    token = _is_accepted.set(is_accepted)
    try:
        yield
    finally:
        _is_accepted.reset(token)


def refuse_incomplete(what: str, remedy: str) -> None:
    """Raise ConfigError for something that the export lacks; with --incomplete, log it."""
    if not _is_accepted.get():
        remedy = f"{remedy}; to export it anyway, add {INCOMPLETE}"
        raise ConfigError(what, where="", option=INCOMPLETE, remedy=remedy)
    logger.notice(what)
