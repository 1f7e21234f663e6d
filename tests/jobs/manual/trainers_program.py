"""Interrupts the Trainers of Lightning and transformers, and compares with uninterrupted runs.

Run it with `mpidl launch`, optionally with the names of cases. Restarts happen in one process,
but build all objects again.
"""

import contextlib
import importlib
import os
import random
import signal
import sys
from functools import partial

import numpy as np
import pytest
import torch
from torch.distributed.fsdp import fully_shard
from torch.optim import lr_scheduler
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import DataLoader, IterableDataset

import mpidl.torch
from mpidl.errors import ConfigError

RANK, SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])


class Crash(BaseException):
    """Ends an attempt without a checkpoint."""


class Rows(torch.utils.data.Dataset):
    def __init__(self, noise):
        self.noise, self.generator = noise, np.random.default_rng(0)

    def __len__(self):
        return 9 * SIZE  # five batches, of which the last is short

    def __getitem__(self, index):
        x = torch.arange(3.0).add(index).sin()
        if self.noise:
            x += (torch.rand(3) + random.random() + self.generator.random()) / 9
        return {"x": x, "labels": x.sum()}


class Stream(IterableDataset):
    position = 0

    def __iter__(self):
        while self.position < 9:
            self.position += 1
            yield Rows(noise=True)[self.position + 9 * RANK]
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.body = torch.nn.Sequential(torch.nn.Linear(3, 8), torch.nn.Dropout(0.3))
        self.head, self.calls = torch.nn.Linear(8, 1), 0

    def forward(self, x, labels):
        self.calls += self.training
        outputs = self.head(self.body(x))[:, 0] * (1 + self.calls / 99)
        return {"loss": (outputs - labels).square().mean()}


def lightning_module(library, case, trace):
    import torchmetrics

    class Module(library.LightningModule):
        def __init__(self, activation):
            super().__init__()
            self.save_hyperparameters({"activation": activation})  # unsafe for `torch.load`
            self.net, self.mean = Net(), torchmetrics.MeanMetric()
            self.automatic_optimization = not case.get("manual")

        def configure_model(self):
            if case.get("sharded"):
                for part in self.net.body, self.net:
                    fully_shard(part, mesh=self.device_mesh["data_parallel"])

        def on_after_batch_transfer(self, batch, index):
            return batch | {"x": batch["x"] + torch.rand(3) / 9}

        def training_step(self, batch, index):
            loss = self.net(**batch)["loss"]
            self.mean(loss)
            self.log("metric", self.mean, on_step=False, on_epoch=True)
            self.log("mean", loss, on_epoch=True, sync_dist=True)
            self.log("worst", loss, on_epoch=True, reduce_fx="max", sync_dist=True)
            if not self.automatic_optimization:
                self.manual_backward(loss)
                self.optimizers().step()
                if index % 2:
                    self.optimizers().zero_grad()
            return loss

        def validation_step(self, batch, index):
            self.log("val_loss", self.net(**batch)["loss"], sync_dist=True)

        def on_train_epoch_end(self):
            metrics = self.trainer.callback_metrics
            trace[f"epoch {self.current_epoch}"] = {k: v.item() for k, v in metrics.items()}

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), 0.05)
            plateau = lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.9)
            return [optimizer], [
                {"scheduler": lr_scheduler.ExponentialLR(optimizer, 0.99), "interval": "step"},
                {"scheduler": plateau, "monitor": case.get("monitor", "val_loss")},
            ]

    return Module(partial(torch.relu))


def fit_lightning(case, folder, trace, every_steps):
    library = importlib.import_module(case.get("package", "lightning"))
    library.seed_everything(RANK if case.get("stream") else 0, verbose=False)
    callbacks = [mpidl.torch.lightning_callback(folder, every_steps=every_steps)] if folder else []
    strategy = "ddp" if SIZE > 1 else "auto"
    if sharded := case.get("sharded"):
        strategy = library.pytorch.strategies.ModelParallelStrategy(SIZE, 1, sharded == "shards")
    trainer = library.Trainer(
        **{"max_epochs": 3, "accelerator": "cpu", "devices": SIZE} | case.get("trainer", {}),
        strategy=strategy,
        callbacks=callbacks,
        logger=False,
        log_every_n_steps=1,
        **dict.fromkeys(["enable_checkpointing", "enable_progress_bar"], False),
        enable_model_summary=False,
    )
    workers = case.get("workers", 0)
    options = {"num_workers": workers, "persistent_workers": workers > 0}
    rows = Stream() if case.get("stream") else Rows(not case.get("plain"))
    loader = DataLoader(rows, 2, shuffle=not case.get("stream"), **options)
    module = lightning_module(library, case, trace)
    trainer.fit(module, loader, DataLoader(Rows(noise=False), 9, **options))
    return module


def fit_transformers(case, folder, trace, every_steps):
    import transformers

    transformers.set_seed(0)
    defaults = {"num_train_epochs": 3, "eval_strategy": "epoch", "save_strategy": "no"}
    arguments = transformers.TrainingArguments(
        folder or "plain",
        **defaults | case.get("trainer", {}),
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
        learning_rate=0.05,
        logging_steps=1,
        per_device_train_batch_size=2,
        save_total_limit=1,
        dataloader_num_workers=case.get("workers", 0),
        dataloader_persistent_workers="workers" in case,
    )
    rows = {"train_dataset": Rows(not case.get("plain")), "eval_dataset": Rows(noise=False)}
    trainer = transformers.Trainer(Net(), arguments, **rows)
    trainer.remove_callback(transformers.PrinterCallback)
    if folder:
        mpidl.torch.add_transformers_callback(trainer, every_steps=every_steps)
    trainer.train()
    history = [entry for entry in trainer.state.log_history if "eval_loss" in entry]
    trace["evaluations"] = {entry["step"]: entry["eval_loss"] for entry in history}
    return trainer.model


PLATEAU = {
    "lr_scheduler_type": "reduce_lr_on_plateau",
    "lr_scheduler_kwargs": {"patience": 0, "threshold": 0.9},
    "gradient_accumulation_steps": 2,
}
CASES = {
    "lightning": {"trainer": {"accumulate_grad_batches": 2}, "monitor": "mean_epoch"},
    "lightning-plain": {"plain": True, "package": "pytorch_lightning"},
    "lightning-workers": {"workers": 1, "trainer": {"accumulate_grad_batches": 2}},
    "lightning-interval": {
        "trainer": {"val_check_interval": 3, "check_val_every_n_epoch": None, "max_steps": 12}
    },
    "lightning-limited": {"trainer": {"limit_train_batches": 3}},
    "lightning-reloaded": {"trainer": {"reload_dataloaders_every_n_epochs": 2}},
    "lightning-stream": {"stream": True},
    "lightning-manual": {"manual": True},
    "lightning-fsdp2": {"sharded": "shards"},
    "lightning-fsdp2-gathered": {"sharded": "file"},
    "transformers": {"trainer": PLATEAU},
    "transformers-plain": {"plain": True, "trainer": {"max_steps": 12}},
    "transformers-workers": {"workers": 1, "trainer": PLATEAU},
    "transformers-saving": {
        "trainer": {"save_strategy": "steps", "save_steps": 5, "max_steps": 12}
    },
}


def run(name, folder, *, stop_after=0, crash_after=0):
    """Restart until training ends; return the weights and metrics, and the number of attempts."""
    fit = fit_lightning if name.startswith("lightning") else fit_transformers
    trace, steps = {}, []

    def interrupt(*_):
        steps.append(1)
        if len(steps) == stop_after and RANK == SIZE - 1:
            signal.raise_signal(signal.SIGUSR1)
        if len(steps) == crash_after:
            raise Crash

    with register_optimizer_step_post_hook(interrupt):
        for attempt in range(1, 20):
            steps.clear()
            with contextlib.suppress(Crash):
                try:
                    module = fit(CASES[name], folder, trace, 2 if crash_after else 0)
                except SystemExit as stop:
                    assert stop.code == 75
                    continue
                shards = (getattr(p, "to_local", p.detach)() for p in module.parameters())
                return trace | {"weights": [shard.tolist() for shard in shards]}, attempt
    raise AssertionError(f"{name} makes no progress")


for name in sys.argv[1:] or CASES:
    expected, _ = run(name, None if CASES[name].get("plain") else f"{name}/whole")
    for how, steps in [("stop_after", 1), ("stop_after", 4), ("crash_after", 4)]:
        actual, attempts = run(name, f"{name}/{how}-{steps}", **{how: steps})
        assert attempts > 2 and actual == expected, (name, how, steps, attempts, actual, expected)
    with pytest.raises(ConfigError, match="previous"):
        run(name, f"{name}/{how}-{steps}")
    print(f"{name}: equal on rank {RANK}", flush=True)
print("all-equal", flush=True)
