"""A single-process loop on a GPU, with `use_all_ranks` and `State`: torch_loop.py FOLDER"""

import os
import sys

import numpy as np
import torch

import mpidl.torch

device = "cuda" if torch.cuda.is_available() else "cpu"
torch.manual_seed(0)
model = torch.nn.Sequential(
    torch.nn.Linear(20, 64), torch.nn.BatchNorm1d(64), torch.nn.ReLU(), torch.nn.Linear(64, 3)
).to(device)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
data = torch.utils.data.TensorDataset(torch.randn(640, 20), torch.randint(3, (640,)))
loader = torch.utils.data.DataLoader(data, batch_size=32, shuffle=True)
loader = mpidl.torch.use_all_ranks(model, optimizer, loader)
state = mpidl.torch.State(sys.argv[1], model=model, optimizer=optimizer)
for epoch in state.loop(range(6), every_steps=1):
    for x, y in loader:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(x.to(device)), y.to(device)).backward()
        optimizer.step()
    if str(epoch) == os.environ.get("KILL_AFTER"):
        os._exit(9)
weights = torch.nn.utils.parameters_to_vector(model.parameters()).detach().cpu().numpy()
if mpidl.init().rank == 0:
    weights.tofile(f"{sys.argv[1]}.weights")
    np.savez(f"{sys.argv[1]}.result.npz", weights=weights)
