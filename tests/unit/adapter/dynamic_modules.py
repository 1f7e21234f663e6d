"""Modules with dynamic parameters, trained by mpidl's step and by plain PyTorch."""

import numpy as np
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from mpidl.adapter.module import TorchModule
from mpidl.nn import Model, MSELoss
from mpidl.optim import OPTIMIZERS
from mpidl.sync import STRATEGIES, RunInfo
from mpidl.train.step.engine import StepBatch, StepOptions, TrainingStep

STEPS, MICRO_BATCHES, LR, CLIP = 6, 4, 0.05, 0.5
OPTIONS = {"sgd": {"momentum": 0.9, "weight_decay": 0.1}, "adamw": {"weight_decay": 0.1}}


class Base(nn.Module):
    """The last input column is the step number, and the one before it a row of a table."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(1)
        self.first, self.block, self.last = nn.Linear(5, 4), nn.Linear(4, 4), nn.Linear(4, 2)

    def forward(self, x):
        return self.last(self.body(self.first(x).tanh(), x[:, -2].long(), int(x[0, -1])))

    def body(self, hidden, rows, step):
        return self.block(hidden)


class Branches(Base):
    """One layer is never used, and one only by the first micro-batch of some steps."""

    def __init__(self):
        super().__init__()
        self.never = nn.Linear(2, 2)

    def body(self, hidden, rows, step):
        rare = rows == 0
        if step in (1, 4) and rare.any():
            return torch.where(rare[:, None], self.block(hidden), hidden)
        return hidden


class Staged(Base):
    """Unfreezes and freezes layers once, so that a resumed run depends on the saved flags."""

    def __init__(self):
        super().__init__()
        self.block.requires_grad_(False)

    def body(self, hidden, rows, step):
        if step == 1:
            self.block.requires_grad_(True)
        if step == 2:
            self.last.requires_grad_(False)
        return self.block(hidden)


class Constrained(Base):
    """Projects weights by assignment and in place, and later through a view and `.data`."""

    def body(self, hidden, rows, step):
        self.block.weight.data = torch.renorm(self.block.weight.data, 2, 0, 0.4)
        with torch.no_grad():
            self.block.bias.clamp_(-0.1, 0.1)
        if step >= 1:
            self.last.bias[:1].data.zero_()
        if step >= 2:
            self.last.weight.data.clamp_(-0.2, 0.2)
        return self.block(hidden)


class Tables(Base):
    """Each rank renormalizes other rows of one table; another table has sparse gradients."""

    def __init__(self):
        super().__init__()
        self.bounded, self.sparse = (
            nn.Embedding(9, 4, max_norm=1.0),
            nn.Embedding(9, 4, sparse=True),
        )

    def body(self, hidden, rows, step):
        return self.block(hidden) * self.bounded(rows) + self.sparse(rows)


class Reentrant(Base):
    """One block is used in two reentrant checkpoints and outside of them."""

    def body(self, hidden, rows, step):
        for _ in range(2):
            hidden = checkpoint(self.block, hidden, use_reentrant=True).tanh()
        return self.block(hidden)


class Deep(nn.Module):
    """Skips its last parameter and, on some samples, a block; changes a weight through a view."""

    def __init__(self):
        super().__init__()
        self.blocks = nn.ModuleList(nn.Linear(5, 5) for _ in range(12))
        self.last, self.never = nn.Linear(5, 2), nn.Linear(5, 5)

    def forward(self, x):
        with torch.no_grad():
            self.last.weight[0].clamp_(-0.1, 0.1)
        for number, block in enumerate(self.blocks):
            x = x if number == 7 and x[0, 0] > 0 else x + block(x).tanh()
        return self.last(x)


class DataInitialized(Base):
    """Initializes a bias from the batch, as ActNorm does."""

    def body(self, hidden, rows, step):
        if step == 1:
            self.block.bias.data.copy_(-hidden.mean(0))
        return self.block(hidden)


class Scheduled(nn.Module):
    """Has all kinds of dynamic parameters, for whole runs on images; a buffer counts its passes."""

    def __init__(self, unfreezes: bool = True):
        super().__init__()
        self.unfreezes = unfreezes
        self.first, self.rare = nn.Linear(64, 4).requires_grad_(False), nn.Linear(4, 4)
        self.table, self.last = nn.Embedding(8, 4, max_norm=1.0), nn.Linear(4, 4)
        self.register_buffer("passes", torch.zeros(()))

    def train(self, mode=True):
        self.last.requires_grad_(mode)
        return super().train(mode)

    def forward(self, x):
        x = x.flatten(1)
        self.passes += self.training
        if self.passes == 3 and self.unfreezes:
            self.first.requires_grad_(True)
        hidden = self.first(x) + self.table((4 * x[:, 0]).long() % 8)
        return self.last(self.rare(hidden) if self.passes % 25 > 15 else hidden)


def make_batch(step):
    """Return inputs and targets. In step 3 the last half of the micro-batches is empty."""
    rng = np.random.default_rng(step)
    count = MICRO_BATCHES * (1 if step == 3 else 2)
    x = rng.standard_normal((count, 5)).astype(np.float32)
    x[:, -1], x[:, -2] = step, [0, *rng.integers(1, 9, count - 1)]
    return x, rng.standard_normal((count, 2)).astype(np.float32)


def train_with_pytorch(kind, optimizer="adamw"):
    """Return the final parameters of plain PyTorch on whole batches."""
    module = kind()
    rule = {"sgd": torch.optim.SGD, "adamw": torch.optim.AdamW}[optimizer]
    optimizer = rule(module.parameters(), LR, **OPTIONS[optimizer])
    for step in range(STEPS):
        x, y = map(torch.from_numpy, make_batch(step))
        optimizer.zero_grad()
        nn.functional.mse_loss(module(x), y).backward()
        for parameter in module.parameters():
            if parameter.grad is not None:
                parameter.grad = parameter.grad.to_dense()
        nn.utils.clip_grad_norm_(module.parameters(), CLIP)
        optimizer.step()
    return {f"torch1.{name}": tensor.detach().numpy() for name, tensor in module.named_parameters()}


def make_step(kind, ops, context, strategy=None, optimizer="adamw", step=TrainingStep, **options):
    """Return a training step with initialized parameters."""
    model = Model([TorchModule(kind)], (5,), ops)
    settings = dict(strategy or {})
    chosen = STRATEGIES[settings.pop("name", "allreduce")]
    share = MICRO_BATCHES // context.size
    run = RunInfo(context.size, micro_batches=MICRO_BATCHES, host_memory=ops.name == "numpy")
    made = chosen(model.parameters, context, chosen.Options(**settings), run)
    made.initialize(0)
    made.start()
    rule = OPTIMIZERS[optimizer] if isinstance(optimizer, str) else optimizer
    rule = rule(made.shard, ops, **OPTIONS.get(optimizer, OPTIONS["adamw"]))
    options = StepOptions(share, clip_norm=CLIP, **options)
    return step(model, MSELoss(ops), made, rule, context, options)


def train(step, numbers=range(STEPS)):
    """Take steps; return copies of all parameters."""
    ops, first = step.model.ops, step.context.rank * step.micro_batches
    for number in numbers:
        x, y = make_batch(number)
        parts = [(x[2 * i : 2 * i + 2], y[2 * i : 2 * i + 2]) for i in range(MICRO_BATCHES)]
        parts = parts[first : first + step.micro_batches]
        needs_all = step.model.parameters.gathers_in_passes
        staged = [tuple(map(ops.to_device, p)) if len(p[0]) or needs_all else None for p in parts]
        batch = StepBatch(staged, sum(len(part[0]) for part in parts), len(x))
        step.run(iter([batch]), LR, step=number)
    parameters, values = step.model.parameters, ops.to_host(step.strategy.values())
    state = {name: ops.to_host(parameters.value(name)) for name in parameters.state_slots}
    trained = {name: slot.view(values) for name, slot in parameters.slots.items()}
    return {name: np.array(array) for name, array in (trained | state).items()}


def assert_close(actual, expected):
    for name, array in expected.items():
        np.testing.assert_allclose(actual[name], array, rtol=1e-4, atol=1e-5, err_msg=name)
