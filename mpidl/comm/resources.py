"""Frees the communicators and windows of a training run together, when the run ends.

MPICH has about 2,000 communicators, so a program that trains many models must return them. Freeing
is collective, which rules out the garbage collector: it runs at different times on different ranks.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import count
from typing import Protocol, TypeVar
from weakref import WeakValueDictionary


class Freeable(Protocol):
    """An object that holds MPI resources."""

    def free(self) -> None:
        """Release the resources. Collective."""


Resource = TypeVar("Resource", bound=Freeable)
_numbers = count(1)
_active: WeakValueDictionary[int, RunResources] = WeakValueDictionary()
_owner: ContextVar[RunResources | None] = ContextVar("owner", default=None)


class RunResources:
    """Owns everything that is passed to `free_with_run` within `collect`."""

    def __init__(self) -> None:
        self.resources: list[Freeable] = []
        self.number = next(_numbers)
        _active[self.number] = self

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
        _active.pop(self.number, None)


def current_run() -> int:
    """Return the number of the `RunResources` that is collecting, or 0."""
    owner = _owner.get()
    return 0 if owner is None else owner.number


def is_run_active(number: int) -> bool:
    """Return whether this rank has neither freed nor dropped the `RunResources` of a number."""
    return number in _active


def free_with_run(resource: Resource) -> Resource:
    """Hand `resource` to the `RunResources` that is collecting, if any, and return it."""
    if (owner := _owner.get()) is not None:
        owner.resources.append(resource)
    return resource
