"""Train a surrogate model in situ, on the samples that the ranks of a simulation produce.

    mpirun -n 4 python examples/heat/in_situ.py --out runs/heat

Each rank solves heat equations, u_t = k u_xx + q sin(pi x), for its own parameters (k, q). All
ranks train one model that maps (k, q) to the final temperature. See docs/reference/fleet.md.
"""

from __future__ import annotations

import argparse
import sys
from typing import Any

import numpy as np

from mpidl import fleet
from mpidl.models import build_layers
from mpidl.nn import Model, MSELoss
from mpidl.optim import Adam

POINTS, BATCH, STEPS = 32, 16, 20  # grid points; batch size per rank; training steps per cycle
END = 0.1  # simulated time


def simulate(k: float, q: float) -> Any:
    """Return the final temperature of a rod, (POINTS,). A larger k needs more time steps."""
    u, h = np.zeros(POINTS), 1 / (POINTS - 1)
    source = q * np.sin(np.pi * np.linspace(0, 1, POINTS))
    steps = int(np.ceil(END * k / (0.4 * h**2)))
    for _ in range(steps):
        u[1:-1] += END / steps * (k * (u[2:] - 2 * u[1:-1] + u[:-2]) / h**2 + source[1:-1])
    return u


class Memory:
    """A replay buffer of this rank's samples, filled by reservoir sampling."""

    def __init__(self, size: int, rng: np.random.Generator) -> None:
        self.inputs = np.zeros((size, 2), np.float32)
        self.targets = np.zeros((size, POINTS), np.float32)
        self.seen, self.rng = 0, rng

    def add(self, x: Any, y: Any) -> None:
        size = len(self.inputs)
        place = self.seen if self.seen < size else int(self.rng.integers(0, self.seen + 1))
        if place < size:
            self.inputs[place], self.targets[place] = x, y
        self.seen += 1

    def draw(self, count: int) -> tuple[Any, Any]:
        """Draw a batch, which is smaller or empty while the buffer has too few samples."""
        known = min(self.seen, len(self.inputs))
        chosen = self.rng.choice(known, min(count, known), replace=False)
        return self.inputs[chosen], self.targets[chosen]

    def state(self) -> dict[str, Any]:
        """Return the state to checkpoint, including the random generator state."""
        own = {"x": self.inputs, "y": self.targets, "seen": self.seen}
        return own | {"rng": self.rng.bit_generator.state}

    def load(self, own: dict[str, Any]) -> None:
        self.inputs, self.targets, self.seen = own["x"], own["y"], own["seen"]
        self.rng.bit_generator.state = own["rng"]


def produce(memory: Memory) -> None:
    """Advance the simulation. Ranks produce different numbers of samples, possibly none."""
    for _ in range(memory.rng.integers(0, 8)):
        k, q = memory.rng.uniform(0.2, 1, 2)
        memory.add((k, q), simulate(k, 10 * q))


def learn(optimizer: fleet.DistributedOptimizer, loss: Any, memory: Memory) -> float:
    """Take the same number of training steps on every rank, and return the last mean loss."""
    for _ in range(STEPS):
        inputs, targets = memory.draw(BATCH)
        outputs, backward = optimizer.model.forward(inputs, train=True)
        result = loss(outputs, targets, optimizer.loss_divisor(len(inputs)))
        backward(result.gradient, optimizer.on_gradients_ready)
        sums = optimizer.step(3e-3, loss=result.total, count=len(inputs))
    return sums.loss / max(sums.count, 1)  # over the samples of all ranks


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", default="runs/heat", help="folder of the checkpoints")
    parser.add_argument("--cycles", type=int, default=60, help="of simulation and training")
    parser.add_argument("--memory", type=int, default=1000, help="samples that a rank keeps")
    args = parser.parse_args()

    fleet.init()  # to train on a subset of the ranks, add comm=part
    memory, first = Memory(args.memory, np.random.default_rng(fleet.worker_index())), 0
    model = Model(build_layers("mlp", (2,), POINTS, {"hidden": (64, 64)}), (2,), fleet.create_ops())
    loss = MSELoss(model.ops)
    optimizer = fleet.distributed_optimizer(Adam(model.parameters, model.ops), model, loss=loss)
    if found := optimizer.resume(args.out):  # None in the first job
        first = found.step
        if "own" in found.values:  # absent if the number of ranks has changed
            memory.load(found.values["own"])

    for cycle in range(first + 1, args.cycles + 1):
        produce(memory)
        error = learn(optimizer, loss, memory)
        if fleet.is_first_worker() and cycle % 10 == 0:
            print(f"cycle {cycle}: mean squared error {error:.2e}", flush=True)
        stop = fleet.should_stop()  # the time limit of the job is near
        if stop or cycle % 10 == 0 or cycle == args.cycles:
            optimizer.save(args.out, cycle, keep=2, own=memory.state())
        if stop:
            return fleet.STOPPED

    true = simulate(0.5, 5.0)
    guess = model.ops.to_host(model.forward(np.array([[0.5, 0.5]], np.float32))[0])[0]
    if fleet.is_first_worker():
        error = float(np.linalg.norm(guess - true) / np.linalg.norm(true))
        print(f"relative error for parameters that nobody has simulated: {error:.3f}", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
