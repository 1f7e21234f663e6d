"""Tests with the real CuPy, of what needs no device: its own environment is made by
`scripts/setup.sh cuda`, and `make test-cuda` runs them there.
"""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path

import pytest

HERE = Path(__file__).parent
MISSING = find_spec("cupy") is None or find_spec("cupy_backends") is None


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if MISSING and HERE in item.path.parents:
            reason = "needs the real CuPy: make test-cuda"
            item.add_marker(pytest.mark.skip(reason=reason))
