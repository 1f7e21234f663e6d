"""A test with pytest-mpi: the ranks together compute the gradients of one process.

    mpirun -n 2 python -m pytest --with-mpi test_ring.py

Assert only after the last collective, or a rank that fails leaves the others waiting.
"""

import numpy as np
import pytest
from mpi4py import MPI
from snake import Snake

import mpidl
from mpidl.collectives import all_reduce
from mpidl.nn import Dense, Model, MSELoss

SAMPLES = 11


def compute_gradients(x: np.ndarray) -> np.ndarray:
    model = Model([Dense(8), Snake(), Dense(1)], (3,), mpidl.create_ops("numpy"))
    model.parameters.initialize(0)
    outputs, backward = model.forward(x, train=True)
    backward(MSELoss(model.ops)(outputs, x[:, :1], SAMPLES).gradient)
    return model.ops.to_host(model.parameters.gradients)


@pytest.mark.mpi(min_size=2)
def test_the_ring_sums_the_gradients() -> None:
    comm = MPI.COMM_WORLD
    x = np.random.default_rng(0).normal(size=(SAMPLES, 3))
    gradients = compute_gradients(x[comm.rank :: comm.size])
    all_reduce(gradients, comm=comm, algorithm="ring")
    np.testing.assert_allclose(gradients, compute_gradients(x), atol=1e-5)
