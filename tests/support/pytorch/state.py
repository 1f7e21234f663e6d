"""Seeds a custom loop, and reads its parameters."""

import random

import numpy as np
import pytest

torch = pytest.importorskip("torch")


def seed(value):
    torch.manual_seed(value)
    random.seed(value)
    np.random.seed(value)  # noqa: NPY002


def parameters_of(model):
    return [tensor.tolist() for tensor in model.parameters()]
