"""Modules for the tests of parameter groups, EMA and `configure_optimizers`."""

import torch
from torch import nn, optim
from torch.nn.functional import mse_loss
from torch.optim import lr_scheduler as lrs

from mpidl import step
from mpidl.comm.context import init


class Net(nn.Module):
    """A regression model; with `late`, its first layer is unfrozen by the first training pass."""

    def __init__(self, late: bool = False):
        super().__init__()
        generator = torch.Generator().manual_seed(5)
        self.body = nn.Sequential(nn.Linear(3, 7), nn.Tanh(), nn.Linear(7, 5), nn.Tanh())
        self.head = nn.Linear(5, 1)
        self.unused = nn.Linear(2, 2)
        for parameter in self.parameters():
            parameter.data = torch.randn(parameter.shape, generator=generator) / 2
        self.body[0].requires_grad_(not late)

    def forward(self, x):
        if self.training:
            self.body[0].requires_grad_()
        return self.head(self.body(x))


class Sharpness(optim.SGD):
    """Calls its closure again at other parameters, keeps a gradient, and assigns to `.data`."""

    @torch.no_grad()
    def step(self, closure):
        closure()
        used = [p for group in self.param_groups for p in group["params"] if p.grad is not None]
        for parameter in used:
            self.state[parameter]["first"] = parameter.grad
            parameter.data = parameter.data + 0.05 * parameter.grad
        self.zero_grad()
        closure()
        for parameter in used:
            parameter.data = parameter.data - 0.05 * self.state[parameter]["first"]
        super().step()


class Failing(Sharpness):
    """Fails on one rank, while the others call the closure again."""

    def zero_grad(self):
        if init().rank == 1:
            raise ZeroDivisionError


def radam(net):
    groups = [{"params": net.body.parameters(), "lr": 0.01}, {"params": net.head.parameters()}]
    net.optimizer = optim.RAdam(groups, lr=0.05)
    scheduler = lrs.CosineAnnealingWarmRestarts(net.optimizer, 4)
    config = {"scheduler": scheduler, "interval": "step", "frequency": 3}
    return {"optimizer": net.optimizer, "lr_scheduler": config}


def fused(net):
    optimizer = optim.AdamW(net.parameters(), 0.02, eps=1e-3, weight_decay=0.5, fused=True)
    parts = [lrs.LambdaLR(optimizer, lambda epoch: 0.5), lrs.ExponentialLR(optimizer, 0.3)]
    return [optimizer], [lrs.SequentialLR(optimizer, parts, [1])]


def plateau(net, monitor="val_loss"):
    optimizer = optim.RMSprop(net.parameters(), 0.01, eps=1e-3)
    scheduler = lrs.ReduceLROnPlateau(optimizer, patience=0, threshold=0.9)
    return {"optimizer": optimizer, "lr_scheduler": scheduler, "monitor": monitor}


def cycle(net, kind, **options):
    """Has two groups, leaves a parameter out, and changes the momentum in each step."""
    groups = [{"params": net.body.parameters(), "weight_decay": 0.1}, {"params": net.head.weight}]
    optimizer = kind(groups, **options)
    scheduler = lrs.OneCycleLR(optimizer, [0.02, 0.05], 13)
    return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "interval": "step"}}


RECIPES = {
    "cycle": lambda net: cycle(net, optim.Adam, eps=1e-3),
    "nesterov": lambda net: cycle(net, optim.SGD, momentum=0.5, nesterov=True),
    "radam": radam,
    "fused": fused,
    "plateau": plateau,
    "lbfgs": lambda net: optim.LBFGS(net.parameters(), max_iter=2, line_search_fn="strong_wolfe"),
    "subclass": lambda net: Sharpness(net.parameters(), 0.05, momentum=0.5),
    "misspelled": lambda net: plateau(net, "val_los"),
    "foreign": lambda net: optim.SGD([torch.zeros(1, requires_grad=True)]),
    "raises": lambda net: 1 / 0,
    "fails": lambda net: Failing(net.parameters()),
}


class Configured(Net):
    """Has its own optimizer, and no custom step."""

    def __init__(self, recipe: str = "radam", late: bool = False):
        super().__init__(late)
        self.recipe = recipe

    def configure_optimizers(self):
        return RECIPES[self.recipe](self)


class Custom(Configured):
    """Has a custom step as well."""

    def training_step(self, batch):
        return mse_loss(self(batch["x"]), batch["label"])


class Adversarial(Net):
    """A critic with a gradient penalty, and a generator that is trained in every second step."""

    def __init__(self, fault: str = "", faulty: int = 3):
        super().__init__()
        self.fault, self.faulty = fault, faulty
        self.critic = Net().head

    def score(self, y):
        return self.critic((y * torch.arange(1, 6, device=y.device)).sin())

    def training_step(self, batch):
        now, fake = step.current(), self(batch["x"])
        if now.phase == 0:  # not detached: the generator's gradients must be discarded
            real = batch["label"].clone().requires_grad_()
            with torch.enable_grad():
                (slope,) = torch.autograd.grad(self.score(real).sum(), real, create_graph=True)
            return (self.score(fake) - self.score(real) + 0.1 * (slope - 1) ** 2).mean()
        if self.fault and now.step == 5 and now.micro_batch == self.faulty:
            return {"skips": lambda: None, "raises": lambda: 1 / 0}[self.fault]()
        return {"loss": -self.score(fake).mean(), "fake": fake.mean()} if now.step % 2 else None

    def configure_optimizers(self):
        critic = optim.Adam(self.critic.parameters(), 0.02, betas=(0.5, 0.9), eps=1e-3)
        trained = [*self.body.parameters(), *self.head.parameters()]
        generator = optim.Adam(trained, 0.01, eps=1e-3)
        scheduler = {"scheduler": lrs.ExponentialLR(generator, 0.8), "interval": "step"}
        return {"optimizer": critic}, {"optimizer": generator, "lr_scheduler": scheduler}


class Switching(Net):
    """Adam for six steps, then L-BFGS on the same parameters, in float64."""

    def __init__(self):
        super().__init__()
        self.double()

    def training_step(self, batch):
        now = step.current()
        if now.phase != (now.step >= 6):
            return None
        x = batch["x"].mul_(2).double()  # every evaluation must get the original batch
        return mse_loss(self(x), batch["label"].double())

    def configure_optimizers(self):
        second = optim.LBFGS(self.parameters(), max_iter=3, line_search_fn="strong_wolfe")
        return [optim.Adam(self.parameters(), 0.01), second]


class Plain(nn.Sequential):
    """A module that can be converted to mpidl's layers."""

    def __init__(self):
        super().__init__(nn.Linear(3, 5), nn.Tanh(), nn.Linear(5, 1))


class Normalized(Net):
    """Has batch norm over all features, which also works for a single sample."""

    def __init__(self):
        super().__init__()
        self.norm = nn.BatchNorm1d(1)

    def forward(self, x):
        return super().forward(self.norm(x[:, None])[:, 0])


class Scripted(Net):
    """Its only batch norm is in a TorchScript module."""

    def __init__(self):
        super().__init__()
        self.body[1] = torch.jit.script(nn.BatchNorm1d(7))
