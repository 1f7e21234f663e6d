"""Choose the rank counts of a single case of a parametrized test."""

import pytest


def on_ranks(value, *counts):
    """Return a parameter that runs on these numbers of ranks; its test must have no such marker."""
    return pytest.param(value, marks=pytest.mark.ranks(*counts))
