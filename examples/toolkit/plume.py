"""Simulate smoke in a periodic wind on slabs of a grid, across any number of jobs.

    mpirun -n 2 python plume.py

Each job continues data/plume from its last commit, on up to 32 ranks.
"""

import sys

import numpy as np
from mpi4py import MPI

from mpidl import fleet
from mpidl.data import FieldPart, ShardWriter

N = 32  # cells along each axis, of 1 m
RUNS = 20  # each begins with another puff of smoke
SNAPSHOTS = 12  # of each run, one per second
comm = MPI.COMM_WORLD
rows = slice(N * comm.rank // comm.size, N * (comm.rank + 1) // comm.size)
meters = np.arange(float(N))


def release_puff(rng: np.random.Generator) -> np.ndarray:
    """Return this rank's rows of a puff at a random place."""
    y, x = (np.cos(2 * np.pi * (meters - rng.uniform(0, N)) / N) for _ in range(2))
    return np.asarray(np.exp(rng.uniform(2, 6) * (y[rows, None] + x - 2)), np.float32)


def advance(smoke: np.ndarray) -> np.ndarray:
    """Return the rows one second later: upwind advection along x, and diffusion."""
    above = (comm.rank - 1) % comm.size
    below = (comm.rank + 1) % comm.size
    for _ in range(4):
        padded = np.pad(smoke, ((1, 1), (0, 0)))  # with a row of ghost cells at each end
        comm.Sendrecv(smoke[0], above, recvbuf=padded[-1], source=below)
        comm.Sendrecv(smoke[-1], below, recvbuf=padded[0], source=above)
        west = np.roll(smoke, 1, axis=1)
        neighbors = padded[:-2] + padded[2:] + west + np.roll(smoke, -1, axis=1)
        smoke = smoke + 0.4 * (west - smoke) + 0.05 * (neighbors - 4 * smoke)
    return smoke


def main() -> None:
    rng = np.random.default_rng(0)
    first = 0
    smoke = np.empty(0)
    with ShardWriter("data/plume", comm=comm, append=True) as writer:
        writer.describe(
            axes={"smoke": ("y", "x")},
            coordinates={"y": meters, "x": meters},
            units={"smoke": "g m-3", "y": "m", "x": "m", "time": "s"},
            others=["run", "time"],
        )
        if saved := writer.resume(all_ranks=True):
            first = saved[0]["step"]
            rng.bit_generator.state = saved[0]["generator"]
            smoke = np.concatenate([values["smoke"] for values in saved])[rows]
        for step in range(first, RUNS * SNAPSHOTS):
            run, time = divmod(step, SNAPSHOTS)
            smoke = advance(smoke) if time else release_puff(rng)
            writer.append_parts(smoke=FieldPart(smoke, rows, (N, N)), run=run, time=float(time))
            must_stop = fleet.should_stop(comm=comm)
            if must_stop or time == SNAPSHOTS - 1:
                writer.commit(step=step + 1, generator=rng.bit_generator.state, smoke=smoke)
            if must_stop:
                sys.exit(fleet.STOPPED)
    if comm.rank == 0:
        print(f"{writer.manifest.samples} snapshots, of which {first} are from earlier jobs")


if __name__ == "__main__":
    main()
