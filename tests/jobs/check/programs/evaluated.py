"""Evaluates on random batches and saves at the top of its loop. The arguments select repairs."""

import sys
from pathlib import Path

import torch

rows = torch.randn(999, 3, generator=torch.manual_seed(0))
net = torch.nn.Linear(3, 1)
sgd = torch.optim.SGD(net.parameters())


def draw():
    return rows[torch.randint(999, (4,))]


saved = torch.load("last.pt") if Path("last.pt").exists() else {}
start = saved.get("step", 0)
if start:
    net.load_state_dict(saved["net"])
upcoming = draw()
if start and "generator" in sys.argv:
    torch.set_rng_state(saved["random"])
if start and "batch" in sys.argv:
    upcoming = saved["batch"]
for step in range(start, 12):
    if step % 4 == 0 and not (0 < start == step and "skip" in sys.argv):
        with torch.no_grad():
            score = net(draw()).square().mean().item()
        saved = {"step": step, "net": net.state_dict(), "score": score, "batch": upcoming}
        torch.save(saved | {"random": torch.get_rng_state()}, "last.pt")
    sgd.zero_grad()
    net(upcoming).square().mean().backward()
    upcoming = draw()
    sgd.step()
