"""The idioms of real PyTorch modules as blocks, and a network that chains them.

A block maps the hidden state h to a tensor of the same shape. Functions are smooth, batch norms
have a large epsilon, and discrete choices depend on the raw input x only, so that rounding errors
stay small.
"""

import numpy as np
import torch
from mpi4py import MPI
from torch import nn
from torch.nn import functional
from torch.nn.utils import parametrizations, prune
from torch.utils.checkpoint import checkpoint

INPUTS, WIDTH, OUTPUTS, ROWS, EPS = 3, 4, 2, 6, 0.1


def linear():
    return nn.Linear(WIDTH, WIDTH)


def rows_of(x):
    return (2 * x[:, 1].detach() + ROWS / 2).clamp(0, ROWS - 1).long()


class Layers(nn.Sequential):
    def forward(self, h, x):
        return super().forward(h)


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.inner = linear()


class NormAct(nn.BatchNorm1d):
    def forward(self, h):
        return super().forward(h).tanh()


class FrozenNorm(nn.BatchNorm1d):
    def train(self, mode=True):
        return super().train(False)


class FunctionalNorm(Block):
    def __init__(self):
        super().__init__()
        self.register_buffer("mean", torch.zeros(WIDTH))
        self.register_buffer("variance", torch.ones(WIDTH))

    def forward(self, h, x):
        statistics = self.mean, self.variance
        return functional.batch_norm(self.inner(h), *statistics, training=self.training, eps=EPS)


class GainNorm(FunctionalNorm):
    """Gives batch norm a weight that differs between the ranks, by a factor that cancels out."""

    def __init__(self, source):
        super().__init__()
        self.source = source
        self.gains = nn.Parameter(torch.rand(ROWS, WIDTH) + 0.5)

    def forward(self, h, x):
        if self.source == "rank":
            gain = self.gains[MPI.COMM_WORLD.rank % ROWS]
        else:
            gain = self.gains[rows_of(x)[0]]
        statistics = self.mean, self.variance
        y = functional.batch_norm(self.inner(h), *statistics, gain, training=self.training, eps=EPS)
        return y / gain * self.gains[rows_of(x)]


class LazyLinear(nn.LazyLinear):
    def reset_parameters(self):
        if not self.has_uninitialized_params() and self.in_features:
            self.weight.data.copy_(torch.arange(WIDTH**2).view(WIDTH, -1).sin() / 2)
            self.bias.data.fill_(0.2)


class MaxNorm(nn.Linear):
    def forward(self, h):
        self.weight.data = torch.renorm(self.weight.data, 2, 0, 0.5)
        return super().forward(h)


class Clamped(nn.Linear):
    def forward(self, h):
        self.weight.data.clamp_(-0.3, 0.3)
        return super().forward(h)


class Unused(Block):
    def __init__(self):
        super().__init__()
        self.spare = linear()

    def forward(self, h, x):
        return self.inner(h)


class RareBranch(Block):
    """Has a gradient in some steps only, and then on some ranks only."""

    def forward(self, h, x):
        is_rare = x[:, :1] > 1.4
        return h + self.inner(h) * is_rare if is_rare.any() else h * 1


class NormBranch(nn.Module):
    """Chooses its batch norm layers by a sample, so that the ranks take different paths."""

    def __init__(self, kind):
        super().__init__()
        self.kind = kind
        self.norms = nn.ModuleList(nn.BatchNorm1d(WIDTH, EPS) for _ in range(2))

    def forward(self, h, x):
        path = int(x[0, 0] > 0)
        if self.kind == "skipped":
            return self.norms[0](h) if path else h * 1
        if self.kind == "discarded":  # only the backward passes differ
            return [norm(h) for norm in self.norms][path]
        return self.norms[path](h)


class Backbone(Block):
    def forward(self, h, x):
        with torch.no_grad():
            features = self.inner(h)
        return h + features


class Table(nn.Embedding):
    def forward(self, h, x):
        return h + super().forward(rows_of(x))


class Masked(Block):
    def __init__(self):
        super().__init__()
        self.register_buffer("mask", torch.arange(WIDTH) % 3 == 0)
        self.register_buffer("order", torch.randperm(WIDTH))

    def forward(self, h, x):
        return self.inner(h).masked_fill(self.mask, 0.5)[:, self.order]


class RandomFeatures(Block):
    """Has a constant from NumPy's global generator, which the reference has to replay."""

    def __init__(self, persistent):
        super().__init__()
        drawn = torch.tensor(np.random.normal(0, 0.5, (WIDTH, WIDTH))).float()  # noqa: NPY002
        self.register_buffer("drawn", drawn, persistent=persistent)

    def forward(self, h, x):
        return self.inner((h @ self.drawn).sin())


class Counter(Block):
    """Counts its training passes in a buffer, which it updates in one of several ways."""

    def __init__(self, update):
        super().__init__()
        self.update = update
        self.register_buffer("passes", torch.tensor(0 if update == "in place" else 0.0))

    def forward(self, h, x):
        if self.training and self.update == "in place":
            self.passes += 1
        elif self.training and self.update == "data":
            self.passes.data.add_(1)
        elif self.training:
            self.passes = self.passes + 1
        return h + self.inner(h) * (self.passes / 10).tanh()


class ExtraState(Block):
    passes = 0

    def get_extra_state(self):
        return {"passes": self.passes}

    def set_extra_state(self, state):
        self.passes = state["passes"]

    def forward(self, h, x):
        self.passes += self.training
        return h + self.inner(h) * min(self.passes / 10, 1)


class FirstPass(Block):
    """Rescales its weight once, and records that in a buffer."""

    def __init__(self):
        super().__init__()
        self.register_buffer("is_ready", torch.tensor(False))

    def forward(self, h, x):
        if self.training and not self.is_ready:
            self.inner.weight.data.mul_(0.5)
            self.is_ready.fill_(True)
        return self.inner(h)


class ChannelNoise(Block):
    """Draws from its own generator; all samples get the same noise, so that it can be replayed."""

    def __init__(self):
        super().__init__()
        self.generator = torch.Generator().manual_seed(5)

    def forward(self, h, x):
        noise = torch.rand(WIDTH, generator=self.generator).to(h) if self.training else 0.5
        return self.inner(h) + noise


class Spectral(nn.Module):
    def __init__(self):
        super().__init__()
        self.modes = nn.Parameter(torch.randn(WIDTH // 2 + 1, dtype=torch.complex64))

    def forward(self, h, x):
        return torch.fft.irfft(torch.fft.rfft(h) * self.modes, WIDTH)


class Precise(Block):
    def __init__(self):
        super().__init__()
        self.double()

    def forward(self, h, x):
        return self.inner(h.double()).to(h.dtype)


class Forces(nn.Module):
    def __init__(self, norm):
        super().__init__()
        self.energy = nn.Sequential(linear(), norm, nn.Tanh(), nn.Linear(WIDTH, 1))

    @torch.enable_grad()
    def forward(self, h, x):
        position = h if h.requires_grad else h.detach().requires_grad_()
        energy = self.energy(position).sum()
        return h + torch.autograd.grad(energy, position, create_graph=self.training)[0]


class RunningCenter(Block):
    def __init__(self):
        super().__init__()
        self.register_buffer("center", torch.zeros(WIDTH))

    def forward(self, h, x):
        if self.training:
            self.center.data.lerp_(h.detach().mean(0), 0.3)
        return self.inner(h - self.center)


class DataInit(Block):
    """Initializes its bias from the first batch, as ActNorm does."""

    def __init__(self):
        super().__init__()
        self.register_buffer("is_ready", torch.tensor(False))

    def forward(self, h, x):
        if self.training and not self.is_ready:
            self.inner.bias.data.copy_(-h.detach().mean(0))
            self.is_ready.fill_(True)
        return self.inner(h)


def hooked(layer):
    layer.register_forward_pre_hook(lambda _, inputs: (0.8 * inputs[0],))
    layer.register_forward_hook(lambda _, inputs, output: output.sin())
    return Layers(layer)


def gradient_hook():
    layer = linear()
    layer.weight.register_hook(lambda gradient: gradient.tril())
    return Layers(layer)


def tied():
    first, second = linear(), linear()
    second.weight = first.weight
    return Layers(first, nn.Tanh(), second)


def images():
    convolution = nn.Conv2d(1, 2, 3, padding=1).to(memory_format=torch.channels_last)
    layers = convolution, nn.BatchNorm2d(2, EPS), nn.Flatten(), nn.Linear(2 * WIDTH, WIDTH)
    return Layers(nn.Unflatten(1, (1, 2, 2)), *layers)


def norm_without_bias():
    norm = nn.BatchNorm1d(WIDTH, EPS, momentum=None)
    norm.bias = None
    return Layers(norm)


STATELESS = {
    "linear": lambda: Layers(linear()),
    "layer norm": lambda: Layers(linear(), nn.LayerNorm(WIDTH, EPS)),
    "hooks": lambda: hooked(linear()),
    "gradient hook": gradient_hook,
    "tied": tied,
    "frozen": lambda: Layers(linear().requires_grad_(False)),
    "frozen batch norm": lambda: Layers(FrozenNorm(WIDTH).eval()),
    "weight norm": lambda: Layers(parametrizations.weight_norm(linear())),
    "pruned": lambda: Layers(prune.custom_from_mask(linear(), "weight", 1 - torch.eye(WIDTH))),
    "lazy": lambda: Layers(LazyLinear(WIDTH)),
    "unused": Unused,
    "rare branch": RareBranch,
    "no_grad": Backbone,
    "embedding": lambda: Table(ROWS, WIDTH, padding_idx=0),
    "sparse": lambda: Table(ROWS, WIDTH, sparse=True),
    "bool and int buffers": Masked,
    "random buffer": lambda: RandomFeatures(persistent=True),
    "random non-persistent buffer": lambda: RandomFeatures(persistent=False),
    "complex": Spectral,
    "float64 layer": Precise,
    "forces": lambda: Forces(nn.Identity()),
}
NORMS = {
    "batch norm": lambda: Layers(linear(), nn.BatchNorm1d(WIDTH, EPS)),
    "batch norm 2d": images,
    "batch norm subclass": lambda: Layers(NormAct(WIDTH, EPS)),
    "batch norm with hooks": lambda: hooked(nn.BatchNorm1d(WIDTH, EPS)),
    "batch norm without bias": norm_without_bias,
    "torch SyncBatchNorm": lambda: Layers(nn.SyncBatchNorm(WIDTH, EPS, affine=False)),
    "functional batch norm": FunctionalNorm,
    "forces with batch norm": lambda: Forces(nn.BatchNorm1d(WIDTH, EPS)),
}
# Their state advances with every forward pass, so the number of micro-batches matters.
STATEFUL = {
    "weight assigned": lambda: Layers(MaxNorm(WIDTH, WIDTH)),
    "weight clamped": lambda: Layers(Clamped(WIDTH, WIDTH)),
    "spectral norm": lambda: Layers(parametrizations.spectral_norm(linear())),
    "counter in place": lambda: Counter("in place"),
    "counter through data": lambda: Counter("data"),
    "counter assigned": lambda: Counter("assigned"),
    "extra state": ExtraState,
    "first pass": FirstPass,
    "generator": ChannelNoise,
}
# They write a function of the local samples into their state, which no data-parallel job can make
# equal to one process. On several ranks, mpidl has to warn or stop.
RANK_DEPENDENT = {
    "running center": RunningCenter,
    "data-dependent init": DataInit,
    "embedding max_norm": lambda: Table(ROWS, WIDTH, max_norm=1.0),
}
# Unless all ranks happen to take the same paths, mpidl has to stop.
NORM_BRANCHES = {
    "chosen batch norm": lambda: NormBranch("chosen"),
    "skipped batch norm": lambda: NormBranch("skipped"),
    "discarded batch norm": lambda: NormBranch("discarded"),
}
RANK_DEPENDENT |= NORM_BRANCHES
GAINS = {"gain of a rank": lambda: GainNorm("rank"), "gain of a sample": lambda: GainNorm("sample")}
NORMS |= GAINS
BLOCKS = STATELESS | NORMS | STATEFUL | RANK_DEPENDENT
CALLS = {
    "once": lambda block, h, x: block(h, x),
    "twice": lambda block, h, x: block(block(h, x).tanh(), x),
    "checkpoint": lambda block, h, x: checkpoint(block, h, x, use_reentrant=False),
    "reentrant": lambda block, h, x: checkpoint(block, h, x, use_reentrant=True),
    "reentrant twice": lambda block, h, x: CALLS["reentrant"](
        block, CALLS["reentrant"](block, h, x).tanh(), x
    ),
}


class Net(nn.Module):
    """A linear stem, the named blocks, each called in the named way, and a linear head."""

    def __init__(self, blocks: list[str], calls: list[str], seed: int, double: bool):
        super().__init__()
        torch.manual_seed(seed)
        self.stem = nn.Linear(INPUTS, WIDTH)
        self.blocks = nn.ModuleList(BLOCKS[name]() for name in blocks)
        self.head = nn.Linear(WIDTH, OUTPUTS)
        self.calls = tuple(calls)
        if double:
            self.double()

    def forward(self, x):
        h = self.stem(x.to(self.stem.weight.dtype))
        for block, call in zip(self.blocks, self.calls, strict=True):
            h = (CALLS[call](block, h, x) + h / 2).tanh()
        return self.head(h)


INTERFACES = ("ids from 1", "packed", "last step", "scalar", "years")
CONTAINERS = {  # with the value of task.prediction
    "tuple": (lambda mean, variance: (variance, mean), 1),
    "dict": (lambda mean, variance: {"mean": mean, "variance": variance[:, 0]}, "mean"),
    "columns": (lambda mean, variance: torch.cat([variance, mean], 1), 1),
}


class FieldNet(Net):
    """Takes its fields as a DataLoader gives them, and may return a variance too."""

    def __init__(
        self, blocks: list[str], calls: list[str], seed: int, double: bool, interface: list[str]
    ):
        super().__init__(blocks, calls, seed, double)
        self.interface = tuple(interface)
        self.sites, self.years = nn.Embedding(ROWS, OUTPUTS), nn.Embedding(ROWS, OUTPUTS)
        self.recurrent = nn.GRU(2, OUTPUTS, batch_first=True)
        self.spread = nn.Linear(OUTPUTS, OUTPUTS)
        if double:
            self.double()

    def forward(self, x, series, lengths, site, year, gain):
        y = super().forward(x)
        series = series.to(y.dtype)
        if "ids from 1" in self.interface:
            y = y + self.sites(site - 1)
        if "years" in self.interface:
            y = y + self.years(year.reshape(-1) - 2000)
        if "packed" in self.interface:
            packed = nn.utils.rnn.pack_padded_sequence(series, lengths.cpu(), True, False)
            y = y + self.recurrent(packed)[1][0]
        if "last step" in self.interface:
            y = y + self.recurrent(series)[0][torch.arange(len(x)), lengths - 1]
        if "scalar" in self.interface:
            y = y * gain[:, None].to(y.dtype)
        for name in CONTAINERS.keys() & self.interface:
            return CONTAINERS[name][0](y, 1 + self.spread(y).sigmoid())
        return y
