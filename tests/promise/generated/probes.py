"""The modules of the generated programs. They take any samples, and every detail changes the loss.

Each program gets a copy of this file, which must work with all releases from 0.6.0 on.
"""

import torch

WIDTH = 4


def project(values):
    """Return (n, WIDTH) numbers that depend on the shape of a sample, and on its values' order."""
    flat = values.reshape(len(values), -1).float().nan_to_num()
    angles = torch.arange(1.0, 1 + flat.shape[1] * WIDTH).reshape(-1, WIDTH)
    shift = sum(axis * size for axis, size in enumerate(values.shape))
    return torch.asinh(flat @ (angles + shift).cos() / flat.shape[1] ** 0.5)


class Net(torch.nn.Module):
    """If `axes` is set, it accepts only samples with so many axes, as a convolution does."""

    def __init__(self, outputs=1, axes=0):
        super().__init__()
        self.axes = axes
        self.head = torch.nn.Linear(WIDTH, outputs)

    def forward(self, x):
        if self.axes not in (0, x.dim() - 1):
            raise ValueError(f"expected {self.axes} axes")
        return self.head(project(x))


class Step(torch.nn.Linear):
    """Its loss compares the samples of a pass, and it predicts a digest of each field."""

    def __init__(self):
        super().__init__(WIDTH, WIDTH)

    def predict_step(self, batch):
        fields = {name: values for name, values in batch.items() if torch.is_tensor(values)}
        return {f"of_{name}": self(project(values)) for name, values in fields.items()}

    def training_step(self, batch):
        outputs = sum(self.predict_step(batch).values())
        return (outputs - 1).square().mean() + (outputs - outputs.mean(0)).square().mean()
