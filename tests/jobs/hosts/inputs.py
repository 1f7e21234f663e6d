"""The data, settings and scripts of the jobs on several hosts."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from mpidl.checkpoint import list_checkpoints, read_checkpoint

RUN = """
[data]
train = "data"
[model]
name = "mlp"
hidden = [101, 67]
[train]
epochs = 2
global_batch = 64
micro_batches = 4  # for the same bits on 1, 2 and 4 ranks
log_every = 1
output = "run"
"""
# Runs each argument as a command of mpidl on the same ranks, and prints its exit status
COMMANDS = """
import shlex, sys, mpidl
from mpidl.cli.main import main
for command in sys.argv[1:]:
    status = main(shlex.split(command))
    if mpidl.init().is_root:
        print("status", status, flush=True)
"""
# `python loop.py FOLDER [SECONDS PER STEP]` writes its final weights to FOLDER.npy
LOOP = """
import sys, time, numpy as np, torch, mpidl, mpidl.torch as mt
folder, pause = sys.argv[1], float(sys.argv[2]) if sys.argv[2:] else 0
mt.init()
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(20, 300), torch.nn.Dropout(), torch.nn.Linear(300, 1))
optimizer = mt.DistributedOptimizer(torch.optim.Adam(model.parameters()), model.named_parameters())
torch.manual_seed(mt.rank())
state = mt.State(folder, model=model, optimizer=optimizer, step=0)
state.restore()
while state.step < 40:
    optimizer.zero_grad()
    model(torch.randn(8, 20)).square().mean().backward()
    optimizer.step()
    time.sleep(pause)
    state.step += 1
    if state.step % 10 == 0:
        state.commit()
if mt.rank() == 0:
    np.save(f"{folder}.npy", model[0].weight.detach().numpy())
"""


def write_inputs(folder: Path) -> None:
    """Write few.npz, many.npz, run.toml and the scripts."""
    rng = np.random.default_rng(0)
    for name, count in (("few", 640), ("many", 60_001)):
        labels = rng.integers(0, 3, count)
        features = rng.normal(labels[:, None], 2, (count, 20)).astype(np.float32)
        np.savez(folder / f"{name}.npz", x=features, y=labels)
    for name, text in {"run.toml": RUN, "commands.py": COMMANDS, "loop.py": LOOP}.items():
        (folder / name).write_text(text)


def read_parameters(run: Path) -> bytes:
    """Return the parameters in a run's last checkpoint, after verifying its checksums."""
    return read_checkpoint(list_checkpoints(run / "checkpoints")[0]).buffers["parameters"].tobytes()
