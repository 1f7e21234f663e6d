"""Modules that predict records without a run."""

from _common import command, context, write
from _files import read_jsonl

MODULES = """
import torch

class Sum(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.scale = torch.nn.Parameter(torch.ones(()))

    def forward(self, x):
        return self.scale * x.sum(1)

class Length(Sum):
    def predict_step(self, batch):
        return {"length": torch.tensor([len(text) for text in batch["text"]])}

class Item(Sum):
    def predict_step(self, batch):
        return {"item_id": batch["item_id"], "twice": 2 * batch["item_id"]}
"""
write("net.py", MODULES)


def predict(module, name, text, options=""):
    write(name, text)
    command(f"predict net.py:{module} {name} --out out.jsonl --overwrite {options}")
    rows = read_jsonl("out.jsonl")
    context.barrier()
    return rows
