"""Skip tests of the mock GPU on a machine that cannot compile its kernels."""

import os
import shutil


def require_compiler():
    """Skip the current test or test module without g++. Outside pytest, do nothing."""
    if "PYTEST_VERSION" in os.environ and shutil.which("g++") is None:
        import pytest

        pytest.skip("the mock GPU needs g++", allow_module_level=True)
