"""Compare `mpidl train` with a DDP script under torchrun, from start to exit on 2 ranks.

python scripts/bench/overhead/command.py
"""

from __future__ import annotations

import shutil
import socket
import tempfile
from contextlib import chdir
from functools import partial
from pathlib import Path

import numpy as np
from turns import compare, run_command

from mpidl.report.table import markdown_table

DDP = """import numpy as np, torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset
from tiny import Net
dist.init_process_group("gloo")
x, y = map(torch.from_numpy, np.load("raw.npz").values())
data = TensorDataset(x[:2048], y[:2048])
model = torch.nn.parallel.DistributedDataParallel(Net())
optimizer, sampler = torch.optim.Adam(model.parameters()), DistributedSampler(data)
for epoch in range(3):
    sampler.set_epoch(epoch)
    for inputs, labels in DataLoader(data, 64, sampler=sampler):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs), labels).backward()
        optimizer.step()
    if dist.get_rank() == 0:
        print((model.module(x[2048:]).argmax(1) == y[2048:]).float().mean())
        torch.save([model.state_dict(), optimizer.state_dict()], "last.pt")
dist.barrier()
dist.destroy_process_group()
"""
RUN = """\
data = {train = "data/train", validation = "data/test"}
model = {name = "tiny.py:Net"}
optim = {name = "adam"}
train = {epochs = 3, global_batch = 128}
"""


def time_torchrun() -> float:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"--master-addr 127.0.0.1 --master-port {probe.getsockname()[1]}"
    return run_command(f"torchrun {address} --nproc-per-node 2 ddp.py")


def measure() -> dict[str, object]:
    x = np.random.default_rng(0).normal(size=(2560, 64)).astype(np.float32)
    np.savez("raw.npz", x=x, y=x[:, :8].argmax(1))
    shutil.copy(Path(__file__).with_name("tiny.py"), ".")
    Path("ddp.py").write_text(DDP)
    Path("run.toml").write_text(RUN)
    run_command("mpidl shard raw.npz --split 0.8,0.2 --out data")
    train = partial(run_command, "mpirun -n 2 mpidl train run.toml --overwrite")
    return compare({"torchrun": time_torchrun, "mpidl train": train}, "s", 3)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        print(markdown_table([measure()]))
