"""Fixtures of the tests of large modules."""

from tests.ranks.optimization.conftest import shared_path  # noqa: F401
