"""Fixtures of the optimization tests."""

from tests.support.training.shared_path import shared_path  # noqa: F401
