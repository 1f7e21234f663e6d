"""A group for tests of messages that are sent in chunks."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from mpidl.collectives import Group, execute


@pytest.fixture
def group(context: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Group]:
    """A group whose last two ranks are on one node if there are four, and all others alone."""
    monkeypatch.setattr(execute, "TCP_EXCHANGE", 300_000)
    made = Group(context.comm, name="pieces")
    made.fast, made.shares = None, False
    made.nodes = tuple(min(rank, 2) for rank in range(made.size))
    made.node_count = max(made.nodes) + 1
    yield made
    made.free()
