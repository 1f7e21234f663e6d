"""A module and a dataset for batch jobs. The module fails while a file `fail-at-N` exists."""

import os
import signal
import time
from pathlib import Path

import torch

from mpidl import step
from mpidl.comm import phases
from mpidl.inference.results import store


class Echo(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.scale = torch.nn.Parameter(torch.tensor(0.5))

    def predict_step(self, batch):
        x = batch["x"].reshape(-1)
        with open("computed", "a") as log:
            log.writelines(f"{value}\n" for value in x.int().tolist())
        if any(Path(f"fail-at-{value}").exists() for value in x.int().tolist()):
            raise ValueError("this value is not allowed")
        outputs = {"half": x * self.scale, "pair": torch.stack([x, -x], 1).float()}
        if "text" in batch:
            outputs["loud"] = [text.upper() for text in batch["text"]]
            outputs["range"] = [torch.arange(int(value) % 3) for value in x]
        return outputs

    def training_step(self, batch):
        return (batch["x"] * self.scale).mean()


class Killed(Echo):
    """Kills its rank at the value in the file `kill-at`. Other ranks wait a few batches later."""

    def predict_step(self, batch):
        store.SYNC_SECONDS = 0
        values, fatal = batch["x"].tolist(), int(Path("kill-at").read_text())
        if len(values) > 1 and fatal in values:  # a single record is a probe
            os.kill(os.getpid(), signal.SIGKILL)
        if len(values) > 1 and min(values) > fatal + 20:
            time.sleep(100)
        return super().predict_step(batch)


class Paused(Echo):
    """Waits for SIGUSR1 at the value 50, unless SLURM has requeued the job."""

    handler, signals = None, ()

    def receive(self, *arguments):
        self.handler(*arguments)
        self.signals = arguments

    def predict_step(self, batch):
        self.handler = self.handler or signal.signal(signal.SIGUSR1, self.receive)
        is_late = len(batch["x"]) > 1 and batch["x"].max() >= 50
        while is_late and not self.signals and "SLURM_RESTART_COUNT" not in os.environ:
            Path("paused").touch()
            time.sleep(0.02)
        return super().predict_step(batch)


class Lines:
    def __init__(self, path):
        self.values = [float(line) for line in Path(path).read_text().split()]

    def __len__(self):
        return len(self.values)

    def __getitem__(self, index):
        if self.values[index] < 0:
            raise ValueError("bad line")
        return {"x": torch.tensor(self.values[index])}


class Hanging(torch.nn.Module):
    """Rank 1 hangs in its first chunk. Rank 0 waits for that, so that it leaves one."""

    def predict_step(self, batch):
        if phases.current()[0] == "forward":
            if step.current().rank == 1:
                Path("hangs").touch()
                time.sleep(600)
            while not Path("hangs").exists():
                time.sleep(0.01)
        return batch["x"]
