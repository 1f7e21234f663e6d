"""Tuned PyTorch under torchrun. For each input line "ROW VARIANT STEPS", it prints a step's time.

It has fused optimizers, gradients as bucket views, no buffer broadcasts, no logging, and a malloc
that keeps freed memory. A variant may contain "channels_last", "compile", and "alone" (no DDP).
"""

import ctypes
import functools
import itertools
import os
import sys
import time
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
import work
from rows import LEARNING_RATE, RANKS, ROWS
from torch.nn.parallel import DistributedDataParallel
from torch.optim import swa_utils
from torch.utils.data import DataLoader, DistributedSampler

M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3


class StepLoss(torch.nn.Module):
    """A module whose forward pass returns the loss, as DDP needs it."""

    def __init__(self, module):
        super().__init__()
        self.module = module

    def forward(self, batch):
        if not hasattr(self.module, "training_step"):
            return torch.nn.functional.cross_entropy(self.module(batch[0]), batch[1])
        result = self.module.training_step(batch)
        terms = result["loss"] if isinstance(result, dict) else [result]
        return sum(term[0] / term[1] if isinstance(term, tuple) else term for term in terms)


@functools.cache
def load_local_tensors(name):
    arrays = np.load(f"{name}.npz").values()
    return [torch.from_numpy(array[dist.get_rank() :: RANKS].copy()) for array in arrays]


def draw_images(row):
    x, y = load_local_tensors(row.data)
    while True:
        for indices in torch.randperm(len(x)).split(row.samples):
            yield x.index_select(0, indices)[:, None].float().sub_(127.5).div_(74), y[indices]


def draw_samples(row):
    dataset = getattr(work, row.data)()
    sampler = DistributedSampler(dataset)
    collate = getattr(dataset, "collate", None)
    while True:
        yield from DataLoader(dataset, row.samples, sampler=sampler, collate_fn=collate)


def train_hogwild(row):
    module = work.Factors()
    weight = module.table.weight
    path = f"/dev/shm/hogwild-{os.getppid()}"
    weight.data = torch.from_file(path, True, weight.numel()).view_as(weight).copy_(weight.data)
    dist.barrier()
    if dist.get_rank() == 0:
        Path(path).unlink()
    optimizer = torch.optim.SGD(module.parameters(), LEARNING_RATE)
    fields = [tensor.split(row.samples) for tensor in load_local_tensors(row.data)]
    for pairs, ratings in itertools.cycle(zip(*fields, strict=True)):
        optimizer.zero_grad()
        work.mse(module(pairs), ratings).backward()
        optimizer.step()
        yield


def train_ddp(row, variant):
    torch.manual_seed(0)
    module = StepLoss(getattr(work, row.model)()).train()
    if "channels_last" in variant:
        module.to(memory_format=torch.channels_last)
    trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
    if "compile" in variant:
        module = torch.compile(module, dynamic=False)
    if "alone" not in variant:
        options = {"forward_sync_buffers": False, "gradient_as_bucket_view": True}
        module = DistributedDataParallel(module, **options)
    if row.momentum is None:
        optimizer = torch.optim.Adam(trained, LEARNING_RATE, fused=True)
    else:
        optimizer = torch.optim.SGD(trained, LEARNING_RATE, row.momentum, fused=True)
    average = [parameter.detach().clone() for parameter in trained] if row.ema else []
    update_average = swa_utils.get_ema_multi_avg_fn(row.ema)
    for batch in draw_images(row) if row.data == "images" else draw_samples(row):
        optimizer.zero_grad()
        module(batch).backward()
        optimizer.step()
        if average:
            update_average(average, trained, None)
        yield


@functools.cache
def get_loop(name, variant):
    row = ROWS[name]
    return train_hogwild(row) if name == "hogwild" else train_ddp(row, variant)


def time_step(loop, steps):
    """Return the seconds per step, from the mean rate of the ranks."""
    next(loop)
    begun = time.perf_counter()
    for _ in range(steps):
        next(loop)
    rate = torch.tensor(steps / (time.perf_counter() - begun))
    dist.all_reduce(rate)
    return RANKS / rate.item()


def main():
    ctypes.CDLL(None).mallopt(M_TRIM_THRESHOLD, 256 << 20)
    for threshold in 32 << 20, 256 << 20:  # an old glibc rejects the second
        ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, threshold)
    torch._dynamo.config.recompile_limit = 64  # all rows compile the same `StepLoss.forward`
    dist.init_process_group("gloo")
    while True:
        order = [sys.stdin.readline() if dist.get_rank() == 0 else ""]
        dist.broadcast_object_list(order)
        if not order[0]:
            break
        name, variant, steps = order[0].split()
        seconds = time_step(get_loop(name, variant), int(steps))
        if dist.get_rank() == 0:
            print(seconds, flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
