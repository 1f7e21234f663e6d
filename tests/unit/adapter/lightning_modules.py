"""A LightningModule that uses what mpidl supports, as the text of a user's file."""

CLASSIFIER = """
import numpy
import torch
import torchmetrics as tm
from torch import nn

import {package} as L


def samples():
    arrays = numpy.load("a.npz")
    return [dict(x=x, y=y) for x, y in zip(arrays["x"], arrays["y"])]


def copies():
    return samples()


class Classifier(L.LightningModule):
    def __init__(self, width=6, schedule="cycle"):
        super().__init__()
        self.save_hyperparameters()
        self.noise = nn.Dropout().eval()  # stays in evaluation mode
        self.net = nn.Sequential(nn.Linear(3, width), nn.Tanh(), nn.Linear(width, 3))
        for parameter in self.parameters():
            parameter.data = torch.arange(parameter.numel()).sin().reshape(parameter.shape)
        self.train_f1 = tm.F1Score("multiclass", num_classes=3, average="macro")
        self.auc = tm.AUROC("multiclass", num_classes=3)
        self.pearson = tm.PearsonCorrCoef()
        options = dict(task="multiclass", num_classes=3, average="macro")
        self.scores = tm.MetricCollection([tm.Recall(**options), tm.Precision(**options)])

    def forward(self, x):
        return self.net(self.noise(x)) * torch.ones(1, device=self.device, dtype=self.dtype)

    def training_step(self, batch, batch_idx):
        logits, y = self(batch["x"]), batch["y"]
        losses = nn.functional.cross_entropy(logits, y, reduction="none")
        loss = losses.mean() * (1 + batch_idx / 4 + self.current_epoch + self.global_step / 10)
        self.log("loss", loss, prog_bar=True)
        self.log("train_loss", losses.mean(), on_epoch=True, sync_dist=True)
        if (y == 0).any():
            first = losses[y == 0]
            self.log("first", first.mean(), on_step=False, on_epoch=True, batch_size=len(first))
        self.train_f1(logits, y)
        self.log("train_f1", self.train_f1)
        self.log("worst", losses.max(), reduce_fx="max")
        return {{"loss": loss, "logits": logits}}

    def validation_step(self, batch, batch_idx):
        logits, y = self(batch["x"]), batch["y"]
        self.log("val/loss", nn.functional.cross_entropy(logits, y))
        self.log_dict({{"index": float(batch_idx), "mean": logits.numpy().mean()}})
        self.log("wrong", (logits.argmax(1) != y).sum().float(), reduce_fx=torch.sum)
        self.auc.update(logits, y)
        self.pearson.update(logits[:, 0], y.float())
        self.scores.update(logits, y)
        self.log("auc", self.auc)
        self.log("pearson", self.pearson)
        self.log_dict(self.scores)

    def test_step(self, batch):
        self.log("test_size", batch["x"].abs().mean() * self.trainer.testing)

    def predict_step(self, batch, batch_idx, dataloader_idx=0):
        return self(batch["x"]).softmax(1)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 0.1 / self.hparams.width)
        schedulers = torch.optim.lr_scheduler
        if self.hparams.schedule == "cycle":
            steps = self.trainer.estimated_stepping_batches
            cycle = schedulers.OneCycleLR(optimizer, 0.05, total_steps=steps)
            return [optimizer], [{{"scheduler": cycle, "interval": "step"}}]
        plateau = schedulers.ReduceLROnPlateau(optimizer, factor=0.5, patience=0, threshold=0.15)
        monitor = self.hparams.schedule
        return {{"optimizer": optimizer, "lr_scheduler": plateau, "monitor": monitor}}
"""
