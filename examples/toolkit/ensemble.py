"""Train an ensemble on the samples of simulate.py, with a communicator for each member.

    mpirun -n 2 python ensemble.py

With more ranks than members, each member trains data-parallel. A second start continues in runs/,
so `sbatch train.sbatch ensemble.py` trains across time limits.
"""

import numpy as np
from mpi4py import MPI
from simulate import solve

import mpidl

MEMBERS = 2

world = MPI.COMM_WORLD
member = world.rank % MEMBERS
part = world.Split(member, world.rank)
run = mpidl.fit(
    "data/heat",
    model="mlp",
    epochs=10,
    seed=member,
    comm=part,
    output=f"runs/member-{member}",
    resume=True,
    verbose=False,
)
parameters = np.array([[0.5, 0.5]], np.float32)
predictions = np.array(world.allgather(run.predict(parameters))[:MEMBERS])
if world.rank == 0:
    error = abs(predictions.mean(axis=0) - solve(parameters)).max()
    print(f"largest error {error:.4f}, largest spread {predictions.std(axis=0).max():.4f}")
part.Free()
MPI.Finalize()
