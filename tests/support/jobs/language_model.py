"""The configuration of a tiny language model."""

from __future__ import annotations

CONFIG = """
[data]
train = "{folder}/data"
[model]
name = "gpt"
width = 32
depth = 1
heads = 2
[optim]
name = "adam"
lr = 0.01
[train]
epochs = 12
global_batch = 16
micro_batches = 4
output = "{folder}/run"
"""
