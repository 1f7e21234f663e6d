"""Scores the models of `mpidl init` on data without noise, beside a plain PyTorch script.

    python scripts/bench/exact.py [NAME ...]

Both train on nine tenths of the samples, on one core, and are scored on new samples. The error is
the RMSE over a target's standard deviation, as a geometric mean over the targets. The CPU seconds
include the start of each program, and `mpidl init`.
"""

from __future__ import annotations

import argparse
import resource
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import numpy as np

import mpidl

Samples = tuple[np.ndarray, np.ndarray]  # (inputs, n) and (targets, n)
TEST_SAMPLES = 5_000
SCRIPT = """
import numpy as np
import torch
from torch import nn

torch.manual_seed(0)
samples = np.load("train.npz")
x, y = (torch.tensor(samples[name][: len(samples[name]) * 9 // 10]) for name in "xy")
x_mean, x_std, y_mean, y_std = x.mean(0), x.std(0), y.mean(0), y.std(0)
x, y = (x - x_mean) / x_std, (y - y_mean) / y_std
hidden = [part for size in (x.shape[1], 64, 64) for part in (nn.Linear(size, 64), nn.SiLU())]
net = nn.Sequential(*hidden, nn.Linear(64, y.shape[1]))
optimizer = torch.optim.Adam(net.parameters(), 3e-3, fused=True)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 20_000)
for _ in range(20_000):
    rows = torch.randint(len(x), (256,))
    optimizer.zero_grad()
    nn.functional.mse_loss(net(x[rows]), y[rows]).backward()
    optimizer.step()
    schedule.step()
outputs = net((torch.tensor(np.load("test.npy")) - x_mean) / x_std)
np.save("predicted.npy", (outputs * y_std + y_mean).detach())
"""


def draw(rng: np.random.Generator, count: int, *bounds: tuple[float, float]) -> np.ndarray:
    return np.array([rng.uniform(low, high, count) for low, high in bounds])


def piston(rng: np.random.Generator, count: int) -> Samples:
    """The cycle time of a piston (Kenett and Zacks, 1998)."""
    design = (30, 60), (0.005, 0.02), (0.002, 0.01), (1e3, 5e3)
    x = draw(rng, count, *design, (9e4, 11e4), (290, 296), (340, 360))
    mass, area, start, spring, pressure, ambient, filling = x
    energy = pressure * start * ambient / filling
    force = pressure * area + 19.62 * mass - spring * start / area
    volume = area / (2 * spring) * (np.sqrt(force**2 + 4 * spring * energy) - force)
    return x, 2 * np.pi * np.sqrt([mass / (spring + area**2 * energy / volume**2)])


def rubber(rng: np.random.Generator, count: int) -> Samples:
    """The stress of an Ogden material from the right Cauchy-Green tensor."""
    deformation = np.eye(3) + rng.uniform(-0.2, 0.2, (count, 3, 3))
    strain = deformation.transpose(0, 2, 1) @ deformation
    squares, axes = np.linalg.eigh(strain)
    volume = np.sqrt(squares.prod(1, keepdims=True))
    principal = 3 * volume * (volume - 1)
    for modulus, exponent in ((0.63, 1.3), (0.0012, 5), (-0.01, -2)):
        powers = (np.sqrt(squares) / volume ** (1 / 3)) ** exponent
        principal = principal + modulus * (powers - powers.mean(1, keepdims=True))
    stress = (axes * (principal / squares)[:, None]) @ axes.transpose(0, 2, 1)
    rows, columns = np.triu_indices(3)
    return strain[:, rows, columns].T, stress[:, rows, columns].T


def radiation(rng: np.random.Generator, count: int) -> Samples:
    """The longwave heating rates of a column of 30 layers, with six bands."""
    height = np.linspace(0, 1, 30)[:, None]
    modes = np.cos(np.pi * height * np.arange(8)) / (1 + np.arange(8))
    temperature = 290 - 70 * height + 10 * modes @ rng.normal(size=(8, count))
    humidity = np.exp(-3 * height + 0.4 * modes @ rng.normal(size=(8, count)))
    source, heating = 5.67e-8 * temperature**4 / 6, np.zeros((30, count))
    for absorption in (0.01, 0.03, 0.1, 0.3, 1, 3):
        passed = np.exp(-absorption * humidity)
        up, down = [source[0]], [np.zeros(count)]
        for low, high in zip(range(30), reversed(range(30)), strict=True):
            up.append(up[-1] * passed[low] + source[low] * (1 - passed[low]))
            down.append(down[-1] * passed[high] + source[high] * (1 - passed[high]))
        heating -= np.diff(np.array(up) - np.array(down[::-1]), axis=0)
    return np.vstack([temperature, humidity]), heating


def ishigami(rng: np.random.Generator, count: int) -> Samples:
    """The function of Ishigami and Homma (1990)."""
    a, b, c = x = draw(rng, count, *[(-np.pi, np.pi)] * 3)
    return x, np.array([np.sin(a) * (1 + 0.1 * c**4) + 7 * np.sin(b) ** 2])


def oscillator(rng: np.random.Generator, count: int) -> Samples:
    """The positions of a damped oscillator at 100 times."""
    frequency, damping, start, speed = x = draw(rng, count, (1, 3), (0.05, 0.5), (-1, 1), (-1, 1))
    time = np.linspace(0.05, 6, 100)[:, None]
    decay, damped = damping * frequency, frequency * np.sqrt(1 - damping**2)
    wave = start * np.cos(damped * time) + (speed + decay * start) / damped * np.sin(damped * time)
    return x, np.exp(-decay * time) * wave


def kepler(rng: np.random.Generator, count: int) -> Samples:
    """The position on an orbit from the mean anomaly and the eccentricity."""
    mean, eccentricity = x = draw(rng, count, (0, 2 * np.pi), (0, 0.9))
    angle = np.full(count, np.pi)
    for _ in range(40):  # Newton's method
        angle -= (angle - eccentricity * np.sin(angle) - mean) / (1 - eccentricity * np.cos(angle))
    return x, np.array([np.cos(angle) - eccentricity, np.sqrt(1 - eccentricity**2) * np.sin(angle)])


def wall(rng: np.random.Generator, count: int) -> Samples:
    """The temperatures within a wall from the conductivities of its 16 layers."""
    x = draw(rng, count, *[(0.5, 2)] * 16)
    resistance = np.cumsum(1 / x, axis=0)
    return x, resistance[:-1] / resistance[-1]


def plasticity(rng: np.random.Generator, count: int) -> Samples:
    """The radial return of a trial stress with linear hardening, which has a kink."""
    x = draw(rng, count, *[(-2, 2)] * 5, (1, 3))
    trial, limit = x[:5], x[5]
    norm = np.linalg.norm(trial, axis=0)
    excess = np.maximum(norm - limit, 0)
    return x, np.vstack([trial * (1 - 0.9 * excess / norm), excess])


def arm(rng: np.random.Generator, count: int) -> Samples:
    """The reach of a planar robot arm with four segments."""
    x = draw(rng, count, *[(0, 1)] * 4, *[(0, 2 * np.pi)] * 4)
    return x, np.abs([(x[:4] * np.exp(1j * np.cumsum(x[4:], axis=0))).sum(axis=0)])


# name: (function, samples)
PROBLEMS: dict[str, tuple[Callable[[np.random.Generator, int], Samples], int]] = {
    "piston": (piston, 1_000),
    "rubber": (rubber, 20_000),
    "radiation": (radiation, 40_000),
    "ishigami": (ishigami, 1_000),
    "oscillator": (oscillator, 2_000),
    "kepler": (kepler, 5_000),
    "wall": (wall, 10_000),
    "plasticity": (plasticity, 50_000),
    "arm": (arm, 100_000),
}


def run_python(folder: Path, *arguments: str) -> float:
    """Run a program, and return its CPU seconds."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run([sys.executable, *arguments], cwd=folder, capture_output=True, check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def score(predicted: np.ndarray, truth: np.ndarray) -> float:
    errors = np.sqrt(np.mean((predicted.reshape(truth.shape) - truth) ** 2, axis=0))
    return float(np.exp(np.mean(np.log(errors / truth.std(axis=0)))))


def measure(name: str, folder: Path) -> str:
    """Return the row of one problem."""
    problem, count = PROBLEMS[name]
    rng = np.random.default_rng(0)
    x, y = (values.T.astype(np.float32) for values in problem(rng, count))
    test_x, test_y = (values.T.astype(np.float32) for values in problem(rng, TEST_SAMPLES))
    np.savez(folder / "train.npz", x=x, y=y)
    np.save(folder / "test.npy", test_x)

    def run_mpidl(command: str) -> float:
        return run_python(folder, "-m", "mpidl", *command.split())

    run_mpidl("shard train.npz --feature x --label y --split 0.9,0.1 --out data")
    seconds = run_mpidl("init data") + run_mpidl("train run.toml")
    error = score(mpidl.load_model(folder / "runs/data").predict(test_x), test_y)
    script_seconds = run_python(folder, "-c", SCRIPT)
    script_error = score(np.load(folder / "predicted.npy"), test_y)
    return (
        f"| {name} | {count:,} | {x.shape[1]} to {y.shape[1]} | {error:.2g} | {script_error:.2g} "
        f"| {error / script_error:.2f} | {seconds:.1f} | {script_seconds:.1f} |"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", default=list(PROBLEMS))
    print(
        "| problem | samples | inputs to targets | error of mpidl | of the script | ratio "
        "| CPU s of mpidl | of the script |"
    )
    for name in parser.parse_args().names:
        with tempfile.TemporaryDirectory() as folder:
            print(measure(name, Path(folder)), flush=True)


if __name__ == "__main__":
    main()
