"""Fixtures of the tests of large modules."""

from tests.support.training.shared_path import shared_path  # noqa: F401
