"""A loop over `iterate_epochs` with the drawn additions of real programs.

As a program, it takes a seed and a folder. KILL_AT is the event at which rank 0 is killed.
"""

import os
import signal
import sys
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from unittest import mock

import numpy as np

import mpidl
from mpidl import checkpoint, fleet, nn, optim
from mpidl.optim.schedules import LearningRate, Plateau
from mpidl.sync import STRATEGIES, AsynchronousStrategy

X = np.sort(np.random.default_rng(0).normal(size=(43, 3)).astype("f4"), axis=0)
Y = np.sin(X[:, :1])
PRETRAINED = np.random.default_rng(1).normal(size=(3, 5)).astype("f4")
EPOCH_STEPS = 8  # the last batch leaves ranks empty
FEATURES = "frozen pretrained second norm dropout plateau early break continue"


def write_samples(folder="data", factor=1):
    with mpidl.data.ShardWriter(folder, overwrite=True) as writer:
        if mpidl.init().is_root:
            writer.append(x=X, y=factor * Y)


def read_arrays(path):
    buffers = checkpoint.read_checkpoint(checkpoint.find(Path(path))).buffers
    return {name: buffers[name].tobytes() for name in ("parameters", "state") if name in buffers}


class FineTuning:
    """`on_event` is called after each step and epoch, and before rank 0 renames a checkpoint."""

    epochs = 5

    def __init__(self, seed):
        rng = np.random.default_rng(seed)
        self.strategy = sorted(STRATEGIES)[seed % len(STRATEGIES)]
        self.is_synchronous = not issubclass(STRATEGIES[self.strategy], AsynchronousStrategy)
        self.has = {name for name in FEATURES.split() if rng.random() < 0.6}
        if not self.is_synchronous and self.strategy != "hogwild":
            self.has -= {"second"}
        self.options = {"stage": int(rng.integers(1, 3))} if self.strategy == "zero" else {}
        self.every_steps = int(rng.choice([0, 3, 5]))
        self.last_step = int(rng.integers(2, EPOCH_STEPS))
        self.shares_statistics = self.is_synchronous and rng.random() < 0.5

    def __repr__(self):
        return repr(vars(self))

    def _build(self, stack):
        ops, has = fleet.create_ops("numpy"), self.has

        def hidden():
            norm = [nn.BatchNorm(synchronized=self.shares_statistics)] * ("norm" in has)
            return [nn.Dense(5, activation="tanh"), *norm, *[nn.Dropout(0.1)] * ("dropout" in has)]

        def wrap(model, **others):
            adam = optim.Adam(model.parameters, ops)
            return stack.enter_context(fleet.distributed_optimizer(adam, model, others=others))

        layers = [*hidden(), nn.Dense(4), nn.Dense(2 if "second" in has else 1)]
        body = nn.Model(layers, (3,), ops, frozen=["dense1"] * ("frozen" in has))
        if "pretrained" in has:
            body.parameters.assign("dense1.weight", PRETRAINED)
            if "frozen" not in has:
                body.parameters.initialize_remaining(0)
        if "second" not in has:
            return [wrap(body)]
        head = wrap(nn.Model([*hidden(), nn.Dense(1)], (2,), ops, input_gradient=True))
        return [wrap(body, head=head), head]

    def run(self, folder, on_event=lambda: None, comm=None):
        """Train or resume, and write the final and the best networks. Return the loop's values."""
        fleet.init(self.strategy, comm=comm, **self.options)
        replace = Path.replace

        def observed(path, target):
            if Path(target).suffix == ".h5":
                on_event()
            return replace(path, target)

        with ExitStack() as stack:
            optimizers = self._build(stack)
            first = optimizers[0]
            if first.resume(folder):
                self._check_networks(folder, optimizers)
            try:
                with mock.patch.object(Path, "replace", observed):
                    if not first.loop_values.get("stopped"):
                        self._train(folder, optimizers, on_event)
            except SystemExit:
                stack.close()
                raise
            first.save(f"{folder}/final.h5")
        if {"frozen", "pretrained"} <= self.has:
            np.testing.assert_array_equal(first.model.parameters.value("dense1.weight"), PRETRAINED)
        return first.loop_values

    def _check_networks(self, folder, optimizers):
        """Compare the resumed networks with the files that inference would take."""
        paths = Path(folder), Path(folder, "head")
        saved = [checkpoint.read_checkpoint(checkpoint.find(p)) for p in paths[: len(optimizers)]]
        assert len({file.meta.step for file in saved}) == 1
        for optimizer, file in zip(optimizers, saved, strict=True):
            if not getattr(optimizer.strategy, "replicas_differ", False):
                weight = optimizer.model.parameters.value("dense2.weight").ravel()
                stored = file.buffers["parameters"][file.meta.parameters["dense2.weight"][0] :]
                np.testing.assert_allclose(weight, stored[: weight.size], 1e-5)

    def _train(self, folder, optimizers, on_event):
        first, has = optimizers[0], self.has
        schedule = Plateau(
            LearningRate(0.05, 1), Plateau.Options(factor=0.5, patience=0, threshold=0.5)
        )
        if "schedule" in first.loop_values:
            schedule.load_state(first.loop_values["schedule"])
        for epoch in first.iterate_epochs(
            "data", 6, epochs=self.epochs, folder=folder, every_steps=self.every_steps
        ):
            for step, batch in epoch:
                if "continue" in has and step % 5 == 1:
                    continue
                _learn(optimizers, batch, schedule.at(step))
                on_event()
                if "break" in has and step % EPOCH_STEPS == self.last_step:
                    break
            error, is_best = first.context.comm.bcast(_validate(optimizers, epoch.values))
            epoch.values.setdefault("epochs", []).append(epoch.number)
            if "plateau" in has:
                schedule.observe(error)
                epoch.values["schedule"] = schedule.state()
            if is_best:
                first.save(f"{folder}/lowest.h5", epoch.number)
            on_event()
            if "early" in has and epoch.number > 1 and not is_best:
                epoch.values["stopped"] = True
                first.save(folder)
                break

    def read_results(self, folder):
        names = ["", ".head"] if "second" in self.has else [""]
        return [
            read_arrays(f"{folder}/{kind}{n}.h5") for kind in ("final", "lowest") for n in names
        ]


def _learn(optimizers, batch, lr):
    x, passes = batch.arrays["x"], []
    for optimizer in optimizers:
        x, backward = optimizer.model.forward(x, train=True)
        passes.append((optimizer, backward))
        divisor = optimizer.loss_divisor(batch.count)
    gradient = nn.MSELoss(optimizer.model.ops)(x, batch.arrays["y"], divisor).gradient
    for optimizer, backward in reversed(passes):
        gradient = backward(gradient, optimizer.on_gradients_ready)
    for optimizer in optimizers:
        optimizer.step(lr, count=batch.count)


def _validate(optimizers, values):
    """On rank 0 only, record the error, and return it and whether it is the lowest."""
    if not fleet.is_first_worker():
        return None
    outputs = X
    for optimizer in optimizers:
        outputs = optimizer.model.forward(outputs)[0]
    error = float(np.mean((outputs - Y) ** 2))
    values.setdefault("errors", []).append(error)
    return error, error == min(values["errors"])


def at_event(number, action):
    """Return an `on_event` that calls `action` once, on rank 0."""
    events = count()
    return lambda: next(events) == number and fleet.is_first_worker() and action()


if __name__ == "__main__":
    seed, folder = sys.argv[1:]
    write_samples()
    kill = at_event(int(os.environ["KILL_AT"]), lambda: signal.raise_signal(signal.SIGKILL))
    FineTuning(int(seed)).run(folder, kill)
