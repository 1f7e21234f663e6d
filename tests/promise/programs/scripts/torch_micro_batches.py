"""A module with batch norm, whose result depends on the micro-batches."""

from _common import report, write
from _runs import CONFIG, train

MODULE = """
from torch import nn

class Net(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(4, 6), nn.Tanh(), nn.BatchNorm1d(6), nn.Linear(6, 3))
"""
write("net.py", MODULE)
write("run.toml", CONFIG.replace('"mlp", hidden = [24]', '"net.py:Net"'))
report(default=train(), four=train("train.micro_batches=4"))
