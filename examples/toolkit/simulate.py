"""Solve heat equations on each rank, and write the results into one dataset.

    mpirun -n 2 python simulate.py

A sample maps the diffusivity k and the heating q of a rod to its final temperature.
"""

import numpy as np
from mpi4py import MPI

from mpidl.data import ShardWriter

POINTS = 32
STEPS = 300
END = 0.1  # simulated time


def solve(parameters: np.ndarray) -> np.ndarray:
    """Solve u_t = k u_xx + 10 q sin(pi x) for rows (k, q), and return u, (n, POINTS)."""
    k, q = parameters[:, :1], parameters[:, 1:]
    heating = 10 * q * np.sin(np.linspace(0, np.pi, POINTS)[1:-1])
    u = np.zeros((len(parameters), POINTS), np.float32)
    for _ in range(STEPS):
        u[:, 1:-1] += END / STEPS * (k * np.diff(u, 2) * (POINTS - 1) ** 2 + heating)
    return u


def main() -> None:
    comm = MPI.COMM_WORLD
    rng = np.random.default_rng(comm.rank)
    with ShardWriter("data/heat", comm=comm, labels="temperature", overwrite=True) as writer:
        for _ in range(8 + comm.rank):  # the counts may differ
            parameters = rng.uniform(0.2, 1, (64, 2)).astype(np.float32)
            writer.append(parameters=parameters, temperature=solve(parameters))
    if comm.rank == 0:
        print(f"{writer.manifest.samples} samples in {len(writer.manifest.shards)} shards")


if __name__ == "__main__":
    main()
