"""Exhausts the memory of the emulated GPU."""

import pytest

torch = pytest.importorskip("torch")


def exhaust(*args):
    raise torch.cuda.OutOfMemoryError("CUDA out of memory")
