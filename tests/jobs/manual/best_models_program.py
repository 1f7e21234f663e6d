"""Interrupts Lightning after its best epochs, and compares with an uninterrupted run."""

import contextlib
import gc
import os
import signal
from pathlib import Path
from unittest.mock import patch

import lightning
import pytest
import torch
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger

import mpidl.torch
from mpidl.base.log import logger
from mpidl.errors import CheckpointError
from mpidl.launch.verify.fingerprints import find_dropped_scores

LOSSES = [3.0, 1.0, 2.0, 4.0, 1.5, 6.0]


class Net(lightning.LightningModule):
    def __init__(self, stops):
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)
        self.stops = stops

    def training_step(self, x, index):
        if self.current_epoch in self.stops and index == 0:
            signal.raise_signal(signal.SIGUSR1)
        return self.layer(x).square().mean()

    def validation_step(self, x):
        self.log("loss", LOSSES[self.current_epoch], batch_size=1)
        self.log("rebound", -LOSSES[self.current_epoch], batch_size=1)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def fit(name, stops=(), dirpath=None, others=(), **options):
    saver = ModelCheckpoint(dirpath, monitor="loss", save_top_k=2, save_last=True)
    trainer = lightning.Trainer(
        max_epochs=6,
        accelerator="cpu",
        devices=int(os.environ["WORLD_SIZE"]),
        logger=CSVLogger(name),
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[saver, mpidl.torch.lightning_callback(f"{name}/saved"), *others],
        **options,
    )
    loader = torch.utils.data.DataLoader(torch.ones(8, 2), 2)
    with contextlib.suppress(SystemExit):
        trainer.fit(Net(stops), loader, loader)
    trainer.strategy.barrier()
    return trainer


def describe(trainer):
    saver = trainer.checkpoint_callback
    best = Path(saver.best_model_path).relative_to(saver.dirpath)
    return best, {path.name for path in Path(saver.dirpath).iterdir()}, trainer.global_step


expected = describe(fit("whole"))
for _ in range(3):
    trainer = fit("stopped", (2, 4))
assert describe(trainer) == expected and "version_2" in trainer.checkpoint_callback.dirpath

for name, stops in ("early", ()), ("early-stopped", (3,)), ("early-stopped", (3,)):
    trainer = fit(name, stops, others=[EarlyStopping("rebound", patience=1)], min_epochs=4)
    expected = expected if stops else describe(trainer)
assert describe(trainer) == expected

fit("renamed", (2,), "first", [EarlyStopping("loss")])
with pytest.raises(CheckpointError, match="best models"):
    fit("renamed", (2,), "second")
os.environ["MPIDL_ACCEPT_RESTART"] = "1"
with patch.object(logger, "warning") as warning:
    trainer = fit("renamed", (2,), "second")
[verdict] = [call.args[0] for call in warning.call_args_list if "NOT restored" in call.args[0]]
assert "best scores" in verdict and "EarlyStopping" in verdict

gc.collect()
assert not find_dropped_scores()
moved = ModelCheckpoint("third", monitor="loss")
moved.load_state_dict(trainer.checkpoint_callback.state_dict())
assert find_dropped_scores()
print("all-equal", flush=True)
