"""The user code of the sweep: modules, steps, datasets and callbacks."""

import os
import signal

import numpy as np
import torch
from torch import nn
from torch.nn import functional as F

OUTPUTS = {"classification": 3, "regression": 2, "multilabel": 4, "segmentation": 3}


def loss_of(task, outputs, y, **options):
    if task == "regression":
        return F.mse_loss(outputs, y)
    if task == "multilabel":
        return F.binary_cross_entropy_with_logits(outputs, y.float())
    return F.cross_entropy(outputs, y.long(), **options)


class Net(nn.Module):
    """Takes images (n, 2, 8, 8), or ids (n, 4) if `kind` is "sparse"."""

    def __init__(self, kind="plain", goal="classification"):
        super().__init__()
        self.kind, self.goal = kind, goal
        has_norm = kind in ("bn", "local_bn")
        if kind == "sparse":
            self.stem = nn.Embedding(40, 8, sparse=True)
        else:
            self.stem = nn.Conv2d(2, 8, 3, padding=1, bias=not has_norm)
        self.norm = nn.BatchNorm2d(8) if has_norm else nn.Identity()
        self.drop = nn.Dropout(0.2) if kind == "dropout" else nn.Identity()
        self.a, self.b, self.head = nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, OUTPUTS[goal])
        if kind == "tied":
            self.b.weight = self.a.weight
        if kind == "unused":
            self.spare = nn.Linear(8, 8)
        generator = torch.Generator().manual_seed(1)
        for name, value in self.named_parameters():
            if "norm" not in name:
                value.data.copy_(0.3 * torch.randn(value.shape, generator=generator))
        if kind == "frozen":
            self.a.requires_grad_(False)

    def forward(self, x):
        if self.training and self.kind != "converted":
            print("PASS", x.size(0))
        if self.kind == "sparse":
            x = self.stem(x).mean(1)
        else:
            x = torch.tanh(self.norm(self.stem(x)))
            x = x.permute(0, 2, 3, 1) if self.goal == "segmentation" else x.mean((2, 3))
        x = self.head(torch.tanh(self.b(self.drop(torch.tanh(self.a(x))))))
        return x.permute(0, 3, 1, 2) if self.goal == "segmentation" else x


class Step(Net):
    def predict_step(self, batch):
        x = batch["x"]
        if "x_mask" in batch:  # ragged: some rows of an image, padded with zeros
            x = F.pad(x, (0, 0, 0, 0, 0, 8 - x.size(1)))
        return {"raw": self(x if self.kind == "sparse" else x.permute(0, 3, 1, 2)).float()}

    def training_step(self, batch):
        return loss_of(self.goal, self.predict_step(batch)["raw"], batch["y"])


class OwnOptimizer(Step):
    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.02)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        return {
            "optimizer": optimizer,
            "lr_scheduler": {"scheduler": scheduler, "interval": "step"},
        }


class Order(nn.Module):
    """Prints the samples of each step, which the PyTorch reference then uses."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(1))

    def training_step(self, batch):
        import mpidl

        now = mpidl.step.current()
        print("ORDER", now.step, *map(int, now.samples))
        return self.weight.square().sum()


class Samples(torch.utils.data.Dataset):
    def __init__(self, path, as_dict=False):
        with np.load(path) as file:
            self.x, self.y, self.as_dict = file["x"], file["y"], as_dict

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        x, y = self.x[index], self.y[index]
        if self.as_dict:
            return {"x": x, "y": y}
        return torch.from_numpy(x.transpose(2, 0, 1).copy() if x.ndim == 3 else x), y


class Ragged(Samples):
    def __getitem__(self, index):
        return {"x": self.x[index][: 4 + index % 5], "y": self.y[index]}


class Stop:
    """Sends the signal of a time limit."""

    def __init__(self, step):
        self.step = step

    def on_step_end(self, run):
        if run.step >= self.step:
            self.step = 1 << 30
            os.kill(os.getpid(), signal.SIGUSR1)
