"""A reaction-diffusion front whose MPI ranks get the reaction step from a served surrogate.

    mpidl train run.toml
    mpidl submit serve models.toml          # without a cluster: mpidl serve models.toml &
    mpirun -n 2 python simulate.py

The simulation is a job of its own, and waits while the server restarts.
"""

import argparse

import numpy as np
from mpi4py import MPI

import mpidl

CELLS = 4096  # on a ring
DIFFUSION = 0.2

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, default=100)
parser.add_argument("--token", help="file with an access token, if the server has an identity")
args = parser.parse_args()

comm = MPI.COMM_WORLD
left = (comm.rank - 1) % comm.size
right = (comm.rank + 1) % comm.size
position = np.array_split(np.arange(CELLS), comm.size)[comm.rank]
u = np.float32(position % 512 < 16)

with mpidl.InferenceClient("models.toml", token=args.token) as surrogate:
    for _ in range(args.steps):
        padded = np.pad(u, 1)
        comm.Sendrecv(u[-1:], right, recvbuf=padded[:1], source=left)
        comm.Sendrecv(u[:1], left, recvbuf=padded[-1:], source=right)
        u += DIFFUSION * (padded[:-2] - 2 * u + padded[2:])
        u = surrogate.infer({"u": u[:, None]})["next"][:, 0]

total = comm.reduce(float(u.sum()))
if comm.rank == 0:
    print(f"mean concentration after {args.steps} steps: {total / CELLS:.4f}")
