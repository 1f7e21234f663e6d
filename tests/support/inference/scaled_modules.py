"""Draws PyTorch MLPs that scale their own inputs and outputs, in the ways that people write."""

import numpy as np
import torch
from torch import nn

STORAGES = "buffer", "transient", "attribute", "frozen", "row"
INPUTS = {
    "standard": lambda m, x: (x - m.low) / m.high,
    "interval": lambda m, x: 2 * (x - m.low) / (m.high - m.low) - 1,
    "reversed": lambda m, x: m.low - m.high * x,
    "selected": lambda m, x: (x.flip(1) - m.low) / m.high * torch.full_like(x, 0.1),
    "variance": lambda m, x: (x - m.low) / torch.sqrt(m.high + 1e-5) / m.count,
    "learned": lambda m, x: x * m.gain + m.shift,
}
OUTPUTS = {
    "columns": lambda m, y: y * m.scale + 0.3,
    "first": lambda m, y: y[:, 0] * m.scale.flatten()[0],
    "some": lambda m, y: (m.scale + y)[:, 1:] / 3,
    "plain": lambda m, y: y,
}
ACTIVATIONS = nn.Tanh, nn.GELU, nn.SiLU, nn.Sigmoid, nn.LeakyReLU


class Scaled(nn.Module):
    """Consecutive seeds go through all spellings."""

    def __init__(self, seed, dtype=torch.float64):
        super().__init__()
        rng = np.random.default_rng(seed)
        torch.manual_seed(seed)
        self.inputs = int(rng.choice([1, 3, 13, 20]))
        self.before = [*INPUTS][seed % len(INPUTS)]
        self.after = [*OUTPUTS][seed // 2 % len(OUTPUTS)]
        width = int(rng.choice([5, 16, 37, 70]))
        activation = ACTIVATIONS[rng.integers(len(ACTIVATIONS))]
        self.net = nn.Sequential(nn.Linear(self.inputs, width), activation(), nn.Linear(width, 3))
        self.gain = nn.Parameter(torch.randn(self.inputs))  # these two are often unused
        self.shift = nn.Parameter(torch.randn(self.inputs))
        self.register_buffer("count", torch.arange(3, 3 + self.inputs))
        storage = STORAGES[seed % len(STORAGES)]
        self._store("low", rng.normal(size=self.inputs) * (seed % 7 > 0), storage)
        self._store("high", rng.uniform(5, 9, self.inputs), storage)
        self._store("scale", rng.uniform(0.5, 2, 3), storage)
        self.net[0].requires_grad_(seed % 3 != 2)
        self.to(dtype)

    def _store(self, name, values, storage):
        tensor = torch.tensor(values)
        if storage == "frozen":
            self.register_parameter(name, nn.Parameter(tensor, requires_grad=False))
        elif storage == "attribute":
            setattr(self, name, tensor.float())  # which `double()` does not convert
        else:
            tensor = tensor[None] if storage == "row" else tensor
            self.register_buffer(name, tensor, persistent=storage != "transient")

    def forward(self, x):
        return OUTPUTS[self.after](self, self.net(INPUTS[self.before](self, x)))

    def compute(self, x):
        """Return the outputs (n, outputs) and Jacobians (n, outputs, inputs) of PyTorch."""
        x = torch.tensor(x, dtype=self.gain.dtype, requires_grad=True)
        y = self(x).reshape(len(x), -1)
        rows = [torch.autograd.grad(each, x, retain_graph=True)[0] for each in y.sum(0)]
        return y.detach().numpy(), torch.stack(rows, 1).numpy()
