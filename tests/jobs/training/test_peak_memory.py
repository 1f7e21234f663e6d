"""Peak memory per parameter and rank of training, prediction and export."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.support.peak_memory import BARS, RANKS, UNLISTED_BARS, bytes_per_parameter

ALL = BARS | UNLISTED_BARS
pytestmark = pytest.mark.skipif(
    sys.platform != "linux" or not find_spec("torch"), reason="needs Linux and PyTorch"
)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    yield (path := tmp_path_factory.mktemp("memory"))
    shutil.rmtree(path)  # gigabytes


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("name", "ranks"), [(name, ranks) for name in ALL for ranks in RANKS])
def test_peak_is_within_its_limit(folder: Path, name: str, ranks: int) -> None:
    if name.startswith("llama") and not find_spec("peft"):
        pytest.skip("needs transformers and PEFT")
    bar = ALL[name]
    assert bytes_per_parameter(ranks, bar.prepare(folder)) <= bar.limit(ranks)
