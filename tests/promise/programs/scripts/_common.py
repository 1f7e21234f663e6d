"""The data, models and output that the programs share."""

import contextlib
import io
import json
from pathlib import Path

import numpy as np

import mpidl
from mpidl import fleet
from mpidl.cli.main import main
from mpidl.nn import CrossEntropy, Dense, Model
from mpidl.optim import SGD

context = mpidl.init()


def report(**results):
    if context.rank == 0:
        print("\n" + json.dumps(results), flush=True)


def summarize(*arrays):
    """Return two sums that depend on every value and on its position."""
    values = np.concatenate([np.asarray(array, np.float64).ravel() for array in arrays])
    phases = np.arange(values.size)
    return [float(values**2 @ np.cos(phases) ** 2), float(values @ np.sin(phases + 1))]


def weights(model):
    """Summarize a model by its outputs, which do not depend on the layout of its parameters."""
    return summarize(model.forward(samples(8, 99)[0], train=False)[0])


def samples(count, seed):
    x = np.random.RandomState(seed).standard_normal((count, 4)).astype(np.float32)
    return x, x[:, :3].argmax(1)


def local_batch(step):
    return samples(8, 2 * step + context.rank)


def make_model(*layers):
    model = Model(
        [*layers] or [Dense(6, activation="gelu"), Dense(3)], (4,), mpidl.create_ops("numpy")
    )
    model.parameters.initialize(0)
    return model


def fleet_steps(model, optimizer, steps, batch=local_batch):
    loss = CrossEntropy(model.ops)
    losses = []
    for step in steps:
        x, y = batch(step)
        outputs, backward = model.forward(x, train=True)
        result = loss(outputs, y, optimizer.loss_divisor(len(x)))
        backward(result.gradient, optimizer.on_gradients_ready)
        optimizer.step(0.1, loss=result.total, count=len(x))
        losses.append(float(result.total))
    return losses


def fleet_loop(strategy, optimizer_class=SGD, layers=(), **options):
    fleet.init(strategy, **options)
    model = make_model(*layers)
    optimizer = fleet.distributed_optimizer(optimizer_class(model.parameters, model.ops), model)
    losses = fleet_steps(model, optimizer, optimizer.iterate_steps(5))
    optimizer.synchronize()
    return {"losses": losses, "weights": weights(model)}


def write(name, text):
    if context.rank == 0:
        Path(name).write_text(text)
    context.barrier()


def command(line):
    """Run `mpidl LINE --json`, and return its result on rank 0."""
    with contextlib.redirect_stdout(io.StringIO()) as out:
        status = main([*line.split(), "--json"])
    assert status == 0, line
    context.barrier()
    return json.loads(out.getvalue().splitlines()[-1]) if context.rank == 0 else {}


def shard_table():
    """Write table.csv, and its shards to `data`."""
    rows = [",".join([*map(str, x), "pqr"[y]]) for x, y in zip(*samples(48, 0), strict=True)]
    write("table.csv", "\n".join(["a,b,c,d,kind", *rows]))
    command("shard table.csv --label kind --out data")
