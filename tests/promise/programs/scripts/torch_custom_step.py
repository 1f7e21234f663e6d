"""`mpidl train` runs modules with `forward`, with `training_step`, and with their own optimizer."""

from _common import command, report, shard_table, write

MODULES = """
import torch

rows = torch.arange(160.0).sin().reshape(40, 4)

class Plain(torch.nn.Sequential):
    def __init__(self):
        super().__init__(torch.nn.Linear(4, 5), torch.nn.Softsign(), torch.nn.Linear(5, 3))

class Stepping(Plain):
    def training_step(self, batch):
        return (self(batch) - batch[:, :3]).square().mean()

class Scheduled(Stepping):
    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 0.05)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)]
"""
CONFIG = """
data = {{train = "{data}", validation = "{data}"}}
model = {{name = "nets.py:{name}"}}
train = {{epochs = 2, global_batch = 16, output = "{name}"}}
"""


def train(name, data):
    write("run.toml", CONFIG.format(name=name, data=data))
    return command("train run.toml").get("loss")


shard_table()
write("nets.py", MODULES)
report(
    plain=train("Plain", "data"),
    stepping=train("Stepping", "nets.py:rows"),
    scheduled=train("Scheduled", "nets.py:rows"),
)
