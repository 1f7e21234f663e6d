"""Frees the communicators and windows of a training run together, when the run ends.

MPICH has about 2,000 communicators, so a program that trains many models must return them. Freeing
is collective, which rules out the garbage collector: it runs at different times on different ranks.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Protocol, TypeVar


class Freeable(Protocol):
    """An object that holds MPI resources."""

    def free(self) -> None:
        """Release the resources. Collective."""


Resource = TypeVar("Resource", bound=Freeable)
_owner: ContextVar[RunResources | None] = ContextVar("owner", default=None)


class RunResources:
    """Owns everything that is passed to `free_with_run` within `collect`."""

    def __init__(self) -> None:
        self.resources: list[Freeable] = []

    @contextmanager
    def collect(self) -> Iterator[None]:
        """Take ownership of the resources that this thread creates in the `with` block."""
        token = _owner.set(self)
        try:
            yield
        finally:
            _owner.reset(token)

    def free(self) -> None:
        """Free the resources, the newest first. Collective."""
        while self.resources:
            self.resources.pop().free()


def free_with_run(resource: Resource) -> Resource:
    """Hand `resource` to the `RunResources` that is collecting, if any, and return it."""
    if (owner := _owner.get()) is not None:
        owner.resources.append(resource)
    return resource
