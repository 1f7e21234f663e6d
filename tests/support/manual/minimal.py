"""Prepares the minimal example, and reads its accuracy."""

import re

import pytest

from scripts.fashion_mnist import UnavailableError, find_or_download
from tests.jobs.manual.clone import make_clone


def accuracy(output):
    return float(re.search(r"^validation accuracy (\S+)", output, re.M)[1])


def use_real_images(terminal):
    try:
        terminal.env["FASHION_MNIST"] = str(find_or_download().resolve())
    except UnavailableError:  # tests do not download it
        pytest.skip("Fashion-MNIST is not installed")


def prepare(terminal, real):
    """Make a clone with only this example's data: the real Fashion-MNIST, or a tiny one."""
    make_clone(terminal)
    if real:
        use_real_images(terminal)
    terminal.run("RANKS=1 make data/fashion-mnist/shared/{train,test}/manifest.json")
