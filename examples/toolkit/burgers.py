"""One task of a parameter sweep of Burgers' equation: python burgers.py TASK."""

import sys

import numpy as np

from mpidl.data import ShardWriter

X = np.linspace(0, 2 * np.pi, 48, endpoint=False)


def solve(u: np.ndarray, viscosity: float) -> np.ndarray:
    """Advance periodic velocities (..., 48) by 0.2 time units."""
    dx = X[1]
    for _ in range(40):
        left = np.roll(u, 1, axis=-1)
        right = np.roll(u, -1, axis=-1)
        diffusion = viscosity * (left - 2 * u + right) / dx**2
        u = u + 0.005 * (diffusion - (right**2 - left**2) / (4 * dx))
    return u


def draw_waves(count: int, seed: int) -> np.ndarray:
    """Return random initial velocities (count, 48)."""
    amplitudes, phases = np.random.default_rng(seed).random((2, count, 5, 1))
    waves = 0.5 * amplitudes * np.sin(np.outer(range(1, 6), X) + 2 * np.pi * phases)
    return np.asarray(waves.sum(axis=1))


if __name__ == "__main__":
    task = int(sys.argv[1])
    viscosities = np.linspace(0.05, 0.4, 32)[task::4]
    with ShardWriter(f"data/burgers/{task}", labels="end", append=True) as writer:
        writer.describe(axes={"start": ("x",), "end": ("x",)})
        for run in range(writer.resume().get("run", 0), 8):
            start = draw_waves(8, seed=4 * run + task)
            end = solve(start, viscosities[run])
            writer.append(start=start, viscosity=np.full(8, viscosities[run]), end=end)
            writer.commit(run=run + 1)
