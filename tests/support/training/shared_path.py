"""A temporary folder that all ranks share."""

from pathlib import Path

import pytest


@pytest.fixture
def shared_path(context, tmp_path):
    """Return the temporary directory of rank 0."""
    return context.bcast_object(tmp_path, Path)
