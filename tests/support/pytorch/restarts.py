"""Simulates the kill and restart of a custom loop."""

import pytest

from tests.support.strategies.stops import restart  # noqa: F401

pytest.importorskip("torch")


class Killed(Exception):
    pass
