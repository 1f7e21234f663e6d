"""ResNet-50's layers as a module, with a custom step, and as a LightningModule."""

import torch
from torch import nn
from torch.nn import functional

from tests.support.devices.loops import resnet50


class Images:
    def __len__(self):
        return 32

    def __getitem__(self, index):
        return torch.arange(12.0).view(3, 2, 2).add(index).sin(), index % 3


class Module(nn.Module):
    def __init__(self):
        super().__init__()
        self.net = resnet50().cpu()

    def forward(self, x):
        return self.net(x)[:, :3]


class Step(Module):
    def training_step(self, batch):
        scores = self(batch[0])
        accuracy = (scores.argmax(1) == batch[1]).float().mean()
        return {"loss": functional.cross_entropy(scores, batch[1]), "accuracy": accuracy}


def lightning():
    from lightning import LightningModule

    class Lit(Step, LightningModule):
        def training_step(self, batch):
            terms = super().training_step(batch)
            self.log_dict(terms)
            return terms["loss"]

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), fused=True)
            scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    return Lit()


def masked_loss(outputs, targets):
    return functional.cross_entropy(outputs, targets, ignore_index=2)
