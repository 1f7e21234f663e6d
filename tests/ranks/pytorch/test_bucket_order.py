"""Buckets are sent in the order of use, which does not change a bit of the results."""

import random

import numpy as np
import pytest

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.sync import AllReduce

torch = pytest.importorskip("torch")
from torch import nn  # noqa: E402
from torch.utils.checkpoint import checkpoint  # noqa: E402

import mpidl.torch  # noqa: E402
from mpidl.adapter.module import TorchModule  # noqa: E402
from mpidl.compression import CompressionChoice  # noqa: E402
from mpidl.nn import Model, MSELoss  # noqa: E402
from mpidl.optim import SGD  # noqa: E402
from mpidl.options import Place  # noqa: E402
from mpidl.sync import RunInfo  # noqa: E402
from mpidl.train.step.engine import StepBatch, TrainingStep  # noqa: E402

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(2, 3), pytest.mark.slow]
WIDTH, DEPTH, STEPS, LR = 16, 6, 6, 0.1
OPTIONS = {"overlap": "thread", "bucket_mib": 4 * WIDTH * WIDTH / 2**20, "algorithm": "ring"}
events = []


class Shuffled(nn.Module):
    """Uses its layers in a random order. Each has an unused neighbor in the flat buffer.

    From step 3 on, samples with an odd marker take another order, and one layer more.
    """

    def __init__(self, seed):
        super().__init__()
        torch.manual_seed(seed)
        sizes = (WIDTH, 2) * (DEPTH + 1)
        self.layers = nn.ModuleList(nn.Linear(size, size) for size in sizes)
        *self.order, self.rare = random.Random(seed).sample(range(0, len(sizes), 2), DEPTH + 1)
        self.is_reentrant = seed % 2

    def forward(self, x):
        is_changed = x[0, 0] >= 3 and x[0, 1] % 2
        order = self.order[::-1] if is_changed else self.order
        x = self.layers[order[0]](x).tanh()
        if x.requires_grad:
            x.register_hook(lambda _: events.append("first layer"))
        for index in order[1:]:
            x = self.layers[index](x).tanh()
        if is_changed and self.is_reentrant and x.requires_grad:
            return checkpoint(self.layers[self.rare], x, use_reentrant=True)
        return self.layers[self.rare](x) if is_changed else x


def batch(step, rank):
    x, y = np.random.default_rng([step, rank]).normal(size=(2, 4, WIDTH)).astype(np.float32)
    x[:, 0], x[:, 1] = step, rank
    return x, y


def train_loop(module, ranks):
    optimizer = torch.optim.SGD(module.parameters(), LR)
    for step in range(STEPS):
        events.append("step")
        optimizer.zero_grad()
        pairs = [map(torch.from_numpy, batch(step, rank)) for rank in ranks]
        (sum(nn.functional.mse_loss(module(x), y) for x, y in pairs) / len(ranks)).backward()
        optimizer.step()
    return np.concatenate([tensor.detach().numpy().ravel() for tensor in module.parameters()])


def loop(seed, context, **options):
    module = Shuffled(seed)
    optimizer = torch.optim.SGD(module.parameters(), LR)
    loader = torch.utils.data.DataLoader(range(context.size), context.size)
    mpidl.torch.use_all_ranks(module, optimizer, loader, quiet=False, **OPTIONS, **options)
    return train_loop(module, [context.rank])


def run(seed, context, compression="none"):
    model = Model([TorchModule(lambda: Shuffled(seed))], (WIDTH,), NumpyOps())
    choice = CompressionChoice.read({"name": compression}, Place())
    options = AllReduce.Options(**OPTIONS, compression=choice)
    strategy = AllReduce(model.parameters, context, options, RunInfo(context.size))
    strategy.initialize(0)
    optimizer = SGD(strategy.shard, model.ops, momentum=0.0)
    engine = TrainingStep(model, MSELoss(model.ops), strategy, optimizer, context)
    for step in range(STEPS):
        events.append("step")
        engine.run(iter([StepBatch.whole(*batch(step, context.rank), context.size)]), LR, step=step)
    return np.concatenate([model.parameters.value(name).ravel() for name in model.parameters.slots])


@pytest.fixture(autouse=True)
def recording(monkeypatch):
    send = AllReduce._send
    monkeypatch.setattr(AllReduce, "_send", lambda *args: (events.append("sent"), send(*args)))
    events.clear()
    mpidl.torch.init()
    yield
    mpidl.torch.shutdown()


@pytest.mark.ci("0-run", "1-loop")
@pytest.mark.parametrize("train", [run, loop])
@pytest.mark.parametrize("seed", range(4))
def test_buckets_leave_during_the_backward_pass(train, seed, context, monkeypatch):
    actual = train(seed, context)
    third_step = " ".join(events).split("step")[3]
    assert third_step.partition("first layer")[0].count("sent") >= DEPTH - 2
    expected = train_loop(Shuffled(seed), range(context.size))
    np.testing.assert_allclose(actual, expected, rtol=1e-4, atol=1e-6)
    monkeypatch.setattr(AllReduce, "_agree_on_order", lambda self: None)
    assert train(seed, context).tobytes() == actual.tobytes()


@pytest.mark.parametrize("train", [run, loop])
@pytest.mark.parametrize("name", ["int8", "sign", "fp16", "topk", "powersgd"])
def test_compressed_sums_do_not_depend_on_the_order(train, name, context, monkeypatch):
    actual = train(0, context, compression=name)
    monkeypatch.setattr(AllReduce, "_agree_on_order", lambda self: None)
    assert train(0, context, compression=name).tobytes() == actual.tobytes()
