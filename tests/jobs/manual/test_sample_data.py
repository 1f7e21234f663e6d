"""`make data` shards the real Fashion-MNIST in both layouts."""

import subprocess
import sys

import pytest

from mpidl.data import Reader
from tests.jobs.manual.clone import make_clone
from tests.paths import ROOT


@pytest.mark.slow
def test_the_real_images_are_sharded(terminal):
    if subprocess.run([sys.executable, ROOT / "scripts/fashion_mnist.py"], check=False).returncode:
        pytest.skip("Fashion-MNIST is not installed")
    make_clone(terminal)
    del terminal.env["FASHION_MNIST"]
    terminal.run("make data")
    for layout in ("", "shared"):
        for split, count in (("train", 60_000), ("test", 10_000)):
            with Reader(terminal.folder / "data/fashion-mnist" / layout / split) as reader:
                assert len(reader) == count
