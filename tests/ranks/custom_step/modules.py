"""Modules with custom steps. `whole` is the loss of a global batch in plain PyTorch."""

import random

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from mpidl import step


class Mean(nn.Module):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(3, 6), nn.Tanh(), nn.Linear(6, 3))
        self.unused = nn.Parameter(torch.ones(2))

    def errors(self, batch):
        return (self.net(batch["x"]) - batch["y"]) ** 2

    def whole(self, batch):
        return self.errors(batch).mean()

    def training_step(self, batch):
        return self.whole(batch)


class Weighted(Mean):
    """Float counts, which are zero in many micro-batches."""

    def whole(self, batch):
        weights = (batch["x"] - 0.3).relu()
        return (self.errors(batch) * weights).sum() / weights.sum()

    def training_step(self, batch):
        weights = (batch["x"] - 0.3).relu()
        return (self.errors(batch) * weights).sum(), weights.sum()


class Ignoring(Mean):
    """Cross entropy with class weights; some micro-batches have only ignored targets."""

    def whole(self, batch):
        logits = self.errors(batch).reshape(-1, 1) * batch["x"].new_tensor([1.0, -1.0])
        x = batch["x"].reshape(-1)
        targets = torch.where(x > 0, (x > 0.8).long(), -100)
        return functional.cross_entropy(logits, targets, logits.new_tensor([1.0, 5.0]))


class Unweighted(Weighted):
    """Returns a weighted mean as if it were a mean over samples."""

    def training_step(self, batch):
        weights = batch["x"].exp()
        return (self.errors(batch) * weights).sum() / weights.sum()


class Forces(Mean):
    """Two denominators, float64 and autograd in the step."""

    def __init__(self):
        super().__init__()
        self.double()

    def parts(self, batch):
        x = batch["x"].double().requires_grad_()
        energy = self.net(x).sum(1)
        (slope,) = torch.autograd.grad(energy.sum(), x, create_graph=self.training)
        return energy.square().mean(), (slope - batch["y"])[x > -0.2] ** 2

    def whole(self, batch):
        energy, forces = self.parts(batch)
        return energy + forces.mean()

    def training_step(self, batch):
        energy, forces = self.parts(batch)
        return {"loss": [energy, (forces.sum(), len(forces))], "energy": energy}


class Contrastive(Mean):
    """Two gathers, and a parameter after them."""

    def __init__(self):
        super().__init__()
        self.scale = nn.Parameter(torch.tensor(0.5))

    def whole(self, batch):
        first = step.gather(self.net(batch.pop("x")))
        second = step.gather(self.net(batch["y"].mul_(2)))
        return functional.cross_entropy(
            self.scale.exp() * first @ second.T, torch.arange(len(first), device=first.device)
        )


class Chained(Contrastive):
    """Uneven rows, a gather that depends on another, and a loss of local and gathered tensors."""

    def parts(self, batch):
        hidden = self.net(batch["x"])
        chosen = step.gather({"rows": hidden[batch["x"][:, 0] > 0], "ids": batch["id"]})
        centered = hidden - chosen["rows"].sum(0) * self.scale / len(chosen["ids"])
        spread = step.gather(centered).square().mean()
        return spread.log1p(), (centered - batch["y"])[batch["y"] > -0.5] ** 2 / (1 + spread)

    def whole(self, batch):
        spread, errors = self.parts(batch)
        return spread + errors.mean()

    def training_step(self, batch):
        spread, errors = self.parts(batch)
        return {"loss": [spread, (errors.sum(), len(errors))]}


class Normalized(Contrastive):
    def __init__(self):
        super().__init__()
        self.net.insert(2, nn.BatchNorm1d(6, eps=0.1))

    def whole(self, batch):
        return step.gather(self.errors(batch)).mean().sqrt() * self.scale.exp()


class Functional(Mean):
    def whole(self, batch):
        return (normalize(self.net(batch["x"])) - batch["y"]).square().mean()


def normalize(x):
    return functional.batch_norm(x, None, None, training=True, eps=0.1)


class Random(Mean):
    """Draws from all generators, and gathers only after the first steps."""

    def training_step(self, batch):
        noise = torch.randn_like(batch["x"]) * random.random() * np.random.rand()  # noqa: NPY002
        errors = self.errors(batch | {"x": batch["x"] + noise})
        return (step.gather(errors).std() if step.current().step % 3 == 2 else 0) + errors.mean()


class Stateful(Mean):
    """Counts its passes and draws from a generator of its own before a gather."""

    def __init__(self):
        super().__init__()
        self.register_buffer("calls", torch.tensor(0))
        self.generator = torch.Generator().manual_seed(1)

    def training_step(self, batch):
        self.calls += 1
        noise = torch.rand((), generator=self.generator)
        return step.gather(self.errors(batch) * noise).mean()


class Metrics(Mean):
    def training_step(self, batch):
        is_first = batch["id"] == 0
        terms = {"loss": self.whole(batch), "ids/mean": batch["id"].double().mean()}
        return terms | ({"first": (is_first.sum() * 7, 1)} if is_first.any() else {})

    def validation_step(self, batch):
        errors, position = self.errors(batch), step.current()
        return {
            "error": errors.mean(),
            "median": step.over_dataset(torch.median, errors),
            "batch": len(step.gather(batch["id"])),
            "epoch_index": position.epoch,
            "noise": torch.rand(()),
        }


class Broken(Mean):
    """Fails on the micro-batch with sample 5, in the second epoch."""

    def __init__(self, fault: str, norm: bool = False):
        super().__init__()
        self.fault = fault
        if norm:
            self.net.insert(1, nn.BatchNorm1d(6))

    def training_step(self, batch):
        is_hit = step.current().epoch == 1 and 5 in batch["id"]
        if is_hit and self.fault == "raises":
            raise KeyError("unknown species")
        if is_hit and self.fault == "exits":
            raise SystemExit("loss is too large")
        if is_hit and self.fault == "skips norm":
            return self.net[0](batch["x"]).mean()
        if is_hit and self.fault == "other norm":
            return normalize(self.net[0](batch["x"])).mean()
        loss = self.whole(batch)
        if self.fault == "gathers":
            return loss if is_hit else step.gather(loss[None]).mean()
        results = {
            "nan": {"loss": loss, "ratio": loss * torch.nan},
            "none": None,
            "shape": self.errors(batch),
            "type": "loss",
            "detached": loss.detach(),
            "lengths": {"loss": [loss, loss]},
            "name": {"loss": loss, "step": 1},
        }
        return results[self.fault] if is_hit else loss

    def validation_step(self, batch):
        return batch["missing"] if self.fault == "validation" else self.whole(batch)


class Forgetful(Mean):
    def training_step(self, batch):
        return {"los": self.whole(batch)}


def make_job():
    return Weighted()


class Changing(Mean):
    """Its samples decide which parameters and metrics it has, and the step how many terms."""

    def __init__(self, fault: str = ""):
        super().__init__()
        self.rare = nn.Parameter(torch.ones(()))
        self.fault = fault

    def whole(self, batch):
        is_rare = batch["id"] == 5
        loss = super().whole(batch)
        return loss + (is_rare * self.rare**2).mean() if is_rare.any() else loss

    def training_step(self, batch):
        loss, position = self.whole(batch), step.current()
        is_listed = position.step == 4
        if position.step == 3 and position.micro_batch == 1:
            if self.fault == "raises":
                raise ValueError("a bad sample")
            is_listed = self.fault == "diverges"
        metrics = {"id": batch["id"].double().mean()}
        if (batch["id"] == 5).any():
            metrics["rare"] = 1.0
        return {"loss": [loss / 2, loss / 2] if is_listed else loss, **metrics}
