"""Fixtures of the tests of devices."""

from tests.support.training.shared_path import shared_path  # noqa: F401
