"""Fixtures for small datasets."""

from tests.support.commands import mpidl as mpidl
from tests.support.data.fixtures import make_dataset as make_dataset
