"""One task of a parameter sweep with FiPy: fipy_sweep.py DIMENSIONS TASK FOLDER.

Heat and a trace gas drift and diffuse in a periodic box. KILL_AT names a run in which the process
kills itself, after it has appended samples that it has not committed.
"""

import os
import signal
import sys
from pathlib import Path

import numpy as np

from mpidl.data import ShardWriter

os.environ["FIPY_SOLVERS"] = "scipy"
sys.path.append(str(Path(sys.prefix, "solver")))

GRIDS = {1: {"s": 48}, 2: {"r": 16, "z": 20}, 3: {"x": 6, "y": 7, "z": 8}}
RUNS = 8
SNAPSHOTS = 5


def simulate(shape, diffusivity, rng):
    """Yield snapshots (temperature in K, mass fraction) of one run."""
    import fipy

    sizes = dict(zip(("nx", "ny", "nz"), shape[::-1], strict=False))
    mesh = getattr(fipy, f"PeriodicGrid{len(shape)}D")(**sizes)
    squares = sum(k**2 for k in np.ix_(*map(np.fft.fftfreq, shape)))
    noise = [np.fft.fftn(rng.normal(size=shape)) * np.exp(-12 * squares) for _ in range(2)]
    starts = [np.fft.ifftn(spectrum).real.ravel() for spectrum in noise]
    heat, gas = (fipy.CellVariable(mesh=mesh, value=start / start.std()) for start in starts)
    drift = fipy.CentralDifferenceConvectionTerm([[0.7]] + [[0.0]] * (len(shape) - 1))
    transport = fipy.TransientTerm() + drift - fipy.DiffusionTerm(diffusivity)
    reaction = transport - 0.2 * heat * gas / (1 + gas**2)
    for _ in range(SNAPSHOTS):
        yield np.stack([300 + 10 * heat.value, 1e-6 + 1e-7 * gas.value]).reshape(2, *shape)
        reaction.solve(var=gas, dt=1.0)
        transport.solve(var=heat, dt=1.0)


def main(dimensions, task, folder):
    grid = GRIDS[dimensions]
    # Task 4 is the test set, whose values lie between those of the others.
    diffusivities = 0.02 + 0.015 * (4 * np.arange(RUNS) + (task if task < 4 else 1.5))
    with ShardWriter(folder, append=True) as writer:
        writer.describe(axes={"u": ("variable", *grid)}, units={"nu": "m2 s-1"}, others="run")
        for run in range(writer.resume().get("run", 0), RUNS):
            rng = np.random.default_rng([task, run])
            for u in simulate(tuple(grid.values()), diffusivities[run], rng):
                writer.append(u=u[None], nu=diffusivities[[run]], run=[run])
            if os.getenv("KILL_AT") == str(run):
                os.kill(os.getpid(), signal.SIGKILL)
            writer.commit(run=run + 1)


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3])
