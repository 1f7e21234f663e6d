"""Compares results up to rounding."""

import pytest


def approximately(tree, tolerance):
    """Return a JSON value whose floats equal all numbers within a relative tolerance."""
    if isinstance(tree, dict):
        return {key: approximately(value, tolerance) for key, value in tree.items()}
    if isinstance(tree, list):
        return [approximately(value, tolerance) for value in tree]
    if isinstance(tree, float):
        return pytest.approx(tree, rel=tolerance, abs=tolerance / 10)
    return tree
