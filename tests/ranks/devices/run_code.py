"""Modules, losses and datasets for runs on the PyTorch backend. They work on any device."""

import torch
from torch import nn
from torch.nn import functional

from mpidl import init, step


class Classes:
    """Images in 3 classes."""

    size, ignored = 20, 0

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        x = torch.arange(3 * 8 * 8.0).view(3, 8, 8).mul(index + 1).sin()
        return x, index % 3 if index >= self.ignored else -100


class PartlyLabeled(Classes):
    ignored = 6


class Plain(nn.Module):
    def __init__(self, unused: bool = False):
        super().__init__()
        self.hidden, self.last = nn.Linear(3 * 8 * 8, 8), nn.Linear(8, 3)
        self.spare = nn.Linear(2, 2) if unused else None

    def forward(self, x):
        return self.last(self.hidden(x.flatten(1)).tanh())


class GpuOnly(Plain):
    def forward(self, x):
        assert x.is_cuda, "this operator exists only for GPUs"
        return super().forward(x)


def make_plain():
    return Plain()


class Configured(Plain):
    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 0.01, eps=1e-3)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


class Stepping(Plain):
    """Returns a weighted cross-entropy and a metric; with `terms`, also a masked penalty."""

    def __init__(self, terms: bool = False):
        super().__init__()
        self.terms = terms
        self.register_buffer("weights", torch.tensor([0.0, 1.0, 3.0]))

    def training_step(self, batch):
        x, y = batch
        scores = self(x)
        loss = functional.cross_entropy(scores, y, self.weights)
        if self.terms:
            loss = [loss, ((scores.square().sum(1) * (y == 1)).sum(), (y == 1).sum())]
        return {"loss": loss, "accuracy": (scores.argmax(1) == y).float().mean()}


class SteppingConfigured(Stepping, Configured):
    pass


class Alternating(Stepping):
    """Has an optimizer for each layer, of which the second skips every other step."""

    def training_step(self, batch):
        at = step.current()
        is_skipped = at.split == "train" and at.phase and at.step % 2
        return None if is_skipped else super().training_step(batch)

    def configure_optimizers(self):
        return [torch.optim.SGD(layer.parameters(), 0.1) for layer in (self.hidden, self.last)]


class Failing(Stepping):
    """Its optimizer fails in step 5, on the last rank only."""

    def configure_optimizers(self):
        def check(optimizer, args, options):
            self.updates = getattr(self, "updates", 0) + 1
            if self.updates == 5 and init().rank == init().size - 1:
                raise KeyError("no such group")

        optimizer = torch.optim.SGD(self.parameters(), 0.1)
        optimizer.register_step_pre_hook(check)
        return optimizer


class Large(Stepping):
    """Needs 1 GiB more on the last rank in step 5, in `training_step` or in its optimizer."""

    def __init__(self, place: str):
        super().__init__()
        self.place, self.is_due = place, False

    def allocate(self, place):
        if place == self.place and self.is_due and init().rank == init().size - 1:
            torch.empty(1 << 28, device=self.weights.device)

    def training_step(self, batch):
        self.is_due = step.current().step == 4
        self.allocate("step")
        return super().training_step(batch)

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.1)
        optimizer.register_step_pre_hook(lambda *args: self.allocate("optimizer"))
        return optimizer


def weighted_loss(outputs, targets):
    return functional.cross_entropy(outputs, targets, torch.arange(3.0, device=outputs.device))


def paired_loss(outputs, targets):
    losses = functional.cross_entropy(outputs, targets, reduction="none")
    return (losses * (targets == 1)).sum(), (targets == 1).sum()


class Wide(nn.Sequential):
    """Needs memory mostly for its parameters."""

    def __init__(self):
        hidden = [layer for _ in range(6) for layer in (nn.Linear(192, 192), nn.Tanh())]
        super().__init__(nn.Flatten(), *hidden, nn.Linear(192, 3))


class MostlyFrozen(Wide):
    def __init__(self):
        super().__init__()
        for layer in list(self)[:-1]:
            layer.requires_grad_(False)


class WideOnGpu(Wide):
    def __init__(self):
        super().__init__()
        self.register_buffer("table", torch.zeros(1 << 18, device="cuda"))


class Tall(nn.Sequential):
    """Needs memory mostly for its activations."""

    def __init__(self):
        hidden = [layer for _ in range(12) for layer in (nn.Conv2d(16, 16, 1), nn.Tanh())]
        head = nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(16, 3)
        super().__init__(nn.Conv2d(3, 16, 1), *hidden, *head)


class ReadingFlags(Plain):
    def forward(self, x):
        cuda, cudnn = torch.backends.cuda, torch.backends.cudnn
        self.flags = cuda.matmul.allow_tf32, cudnn.allow_tf32, cudnn.benchmark
        self.flags += (torch.are_deterministic_algorithms_enabled(),)
        return super().forward(x)


class CreatedOnGpu(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Flatten(), nn.Linear(3 * 8 * 8, 3, device="cuda"))
