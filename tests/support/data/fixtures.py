"""Fixtures for small datasets, and for commands that make them."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import Source


@pytest.fixture
def make_dataset(tmp_path: Path, context: Any) -> Any:
    """make_dataset(samples, shards=3, ...) -> (folder, arrays); elements of sample i are i."""

    def make(
        samples: int = 50, shards: int = 3, name: str = "set", **options: Any
    ) -> tuple[Path, dict[str, np.ndarray]]:
        arrays = {
            "x": np.broadcast_to(
                np.arange(samples, dtype=np.float32)[:, None, None], (samples, 4, 3)
            ).copy(),
            "label": np.arange(samples) % 5,
        }
        source = Source(
            samples, lambda low, high: {key: array[low:high] for key, array in arrays.items()}
        )
        folder = tmp_path / name
        write_dataset(source, folder, WriteOptions(shards, **options), context, lambda count: None)
        return folder, arrays

    return make


@pytest.fixture
def shell(mpidl, tmp_path, monkeypatch):
    """Return a function that runs a command in an empty folder, and returns its messages."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))

    def run(line, fails=False):
        status, _, messages = mpidl(*shlex.split(line))
        assert bool(status) == fails, messages
        return " ".join(messages.split())

    return run
