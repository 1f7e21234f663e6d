"""Shuffles and augments with the global generators, and saves none of them.

Its arguments are the steps between checkpoints (an epoch has 4), and the number of workers.
"""

import random
import sys
from itertools import islice
from pathlib import Path

import torch
from torch.utils.data import DataLoader


class Augmented(torch.utils.data.Dataset):
    def __len__(self):
        return 16

    def __getitem__(self, index):
        return torch.arange(3.0).add(index).sin() + random.random()


every, workers = map(int, sys.argv[1:])
torch.manual_seed(0)
random.seed(0)
net = torch.nn.Sequential(torch.nn.Dropout(0.2), torch.nn.Linear(3, 1))
adam = torch.optim.Adam(net.parameters())
loader = DataLoader(Augmented(), 4, True, num_workers=workers, persistent_workers=workers > 0)
jitter = random.Random(0)
step = 0
if Path("last.pt").exists():
    step, weights, moments = torch.load("last.pt")
    net.load_state_dict(weights)
    adam.load_state_dict(moments)
for _ in range(step // 4, 3):
    for x in islice(loader, step % 4, None):
        adam.zero_grad()
        net(x + jitter.random() * torch.randn_like(x)).square().mean().backward()
        adam.step()
        step += 1
        if step % every == 0:
            torch.save((step, net.state_dict(), adam.state_dict()), "last.pt")
