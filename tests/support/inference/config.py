"""The configuration of the run that inference tests use."""

CONFIG = """
[data]
train = "data.py:Clouds"
validation = "data.py:Clouds"
validation_args = { size = 9 }
trust_held_out = true
collate = "data.py:collate"
[model]
name = "job.py:Energy"
[optim]
name = "adam"
lr = 0.01
[train]
epochs = 2
global_batch = 8
output = "run"
"""
