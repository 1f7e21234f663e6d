"""Datasets and modules that the tests of commands name as user code."""

import signal
from pathlib import Path

import torch
from torch import nn

from mpidl import step


class Clouds:
    """Points of different numbers, with a random transform."""

    def __init__(self, size=22, broken=False):
        self.size, self.broken = size, broken

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        if self.broken:
            raise OSError("unreadable")
        points = (index + torch.arange(3.0 * (1 + index % 4))).sin().view(-1, 3)
        return {"points": points + 0.1 * torch.randn_like(points), "energy": points.sum()}


def collate(samples):
    return {
        "points": torch.cat([sample["points"] for sample in samples]),
        "points_batch": torch.repeat_interleave(torch.tensor([len(s["points"]) for s in samples])),
        "energy": torch.stack([sample["energy"] for sample in samples]),
    }


def masking_collate(samples):
    batch = collate(samples)
    return batch | {"points": batch["points"] * torch.rand_like(batch["points"])}


class Energy(nn.Module):
    """Has no `predict_step`; its forces are concatenated over the batch."""

    def __init__(self, fault: str = ""):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 1))
        self.fault = fault

    def forward(self, points, points_batch):
        points = points.detach().requires_grad_()
        total = points.new_zeros(int(points_batch.max()) + 1)
        energy = total.index_add(0, points_batch, self.body(points)[:, 0])
        (gradient,) = torch.autograd.grad(energy.sum(), points, create_graph=self.training)
        return {"energy": energy, "forces": -gradient}

    def training_step(self, batch):
        outputs = self(batch["points"], batch["points_batch"])
        noise = 0.1 * torch.randn_like(batch["energy"]) / (1 + step.current().epoch)
        energy = ((outputs["energy"] - batch["energy"] + noise) ** 2).mean()
        squares = (outputs["forces"] + 1) ** 2
        forces = squares.mean() if self.fault == "mean" else (squares.sum(), squares.numel())
        return {"loss": [energy, forces], "forces": forces}


class Listed(Energy):
    def predict_step(self, batch):
        first, counts = int(step.current().samples[0]), batch["points_batch"].bincount().tolist()
        if Path(f"stop-at-{first}").exists() and len(counts) > 1:
            Path(f"stop-at-{first}").unlink()
            signal.raise_signal(signal.SIGUSR1)
        forces = self(batch["points"], batch["points_batch"])["forces"].split(counts)
        outputs = {
            "forces": [part[1:] for part in forces],  # some have no rows
            "noise": torch.randn(len(counts)).squeeze(),
            "name": [f"é{index}" for index in step.current().samples],
        }
        faults = {
            "padded": {"padded": nn.utils.rnn.pad_sequence(forces, batch_first=True)},
            "scalar": {"loss": forces[0].sum()},
            "square": {"pairs": [part @ part.T for part in forces]},
            "reserved": {"sample": torch.zeros(len(counts))},
        }
        return outputs | faults.get(self.fault, {})


class Contrast(Energy):
    def training_step(self, batch):
        energy = step.gather(self(batch["points"], batch["points_batch"])["energy"])
        scaled = step.gather(energy.std() * batch["energy"] + torch.randn_like(batch["energy"]))
        return (energy[:, None] * scaled).log_softmax(1).diagonal().mean().neg()


class Alternating(Energy):
    def training_step(self, batch):
        now = step.current()
        return None if now.phase and now.step % 2 else super().training_step(batch)

    def configure_optimizers(self):
        first = torch.optim.RAdam(self.parameters(), 0.01)
        second = torch.optim.SGD(self.body[2].parameters(), 0.01, momentum=0.5)
        steps = {"scheduler": torch.optim.lr_scheduler.StepLR(second, 1, 0.5), "interval": "step"}
        return [first, second], [torch.optim.lr_scheduler.ExponentialLR(first, 0.5), steps]


class Pairs:
    """(x, y) for a built-in task."""

    def __len__(self):
        return 20

    def __getitem__(self, index):
        return torch.full((4,), index % 2.0) + 0.1 * torch.randn(4), index % 2
