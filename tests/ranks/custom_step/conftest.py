"""Fixtures of the tests of custom steps."""

from functools import partial
from pathlib import Path

import pytest


@pytest.fixture
def folder(context, tmp_path):
    """Return a directory that all ranks share, with the dataset."""
    from tests.ranks.custom_step.runs import write_data

    shared = context.bcast_object(tmp_path, Path)
    write_data(context, shared)
    return shared


@pytest.fixture
def train(context, folder):
    """Return a function that trains a module on all ranks."""
    from tests.ranks.custom_step.runs import Run

    return partial(Run, context, folder)
