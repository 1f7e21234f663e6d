"""Draws each batch at random. With "reseed", a restart does not draw the first batches again."""

import sys
from pathlib import Path

import torch

rows = torch.randn(999, 3, generator=torch.manual_seed(0))
net = torch.nn.Linear(3, 1)
sgd = torch.optim.SGD(net.parameters())
start = 0
if Path("last.pt").exists():
    start, weights = torch.load("last.pt")
    net.load_state_dict(weights)
torch.manual_seed(start if "reseed" in sys.argv else 0)
for step in range(start, 10):
    sgd.zero_grad()
    net(rows[torch.randint(999, (4,))]).square().mean().backward()
    sgd.step()
    torch.save((step + 1, net.state_dict()), "last.pt")
