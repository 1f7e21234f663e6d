"""The task of language.py with PyTorch's DDP, PowerSGD hook and post-local SGD, over Gloo.

The model starts from mpidl's initial weights. Warmup, approximation rank and averaging period equal
those of `sync.recipe`, so that both sides send about the same number of bytes.
"""

from __future__ import annotations

import socket
import sys
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from language import DEVICE, GPT, OPTIM, STEPS, TOKENS, Outcome, draw_batches, read_windows
from numpy.typing import NDArray
from torch.distributed.algorithms.ddp_comm_hooks import post_localSGD_hook, powerSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.algorithms.model_averaging.utils import average_parameters
from torch.nn.parallel import DistributedDataParallel

import mpidl
from mpidl.collectives.schedule import all_reduce_bytes
from mpidl.models import build_layers
from mpidl.nn import Model
from mpidl.optim import LearningRate

sys.path.append(str(Path(__file__).parents[1] / "step"))
from torch_models import twin

RANK = 4
PERIOD = 8


def connect() -> None:
    world = mpidl.init()
    torch.set_num_threads(1)
    if dist.is_initialized():
        return
    host = socket.gethostname() if world.local_size < world.size else "127.0.0.1"
    with socket.socket() as probe:
        probe.bind((host, 0))
        address = world.bcast_object(f"tcp://{host}:{probe.getsockname()[1]}", str)
    dist.init_process_group("gloo", init_method=address, rank=world.rank, world_size=world.size)


def compute_loss(network: torch.nn.Module, windows: NDArray[np.int64]) -> torch.Tensor:
    tokens = torch.from_numpy(windows)
    logits = network(tokens[:, :-1])
    return torch.nn.functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())


def train(method: str, seed: int, warmup: int, steps: int = STEPS) -> Outcome:
    """Train with "ddp", "powersgd" or "local_sgd", which begins after `warmup` steps of DDP."""
    connect()
    rank = dist.get_rank()
    size = dist.get_world_size()
    windows, held_out = read_windows()
    layers = build_layers("gpt", (TOKENS - 1,), int(windows.max()) + 1, GPT)
    model = Model(layers, (TOKENS - 1,), mpidl.create_ops("numpy"))
    model.parameters.initialize(seed)
    module = twin(model)
    network = DistributedDataParallel(module, gradient_as_bucket_view=True)
    low_rank = powerSGD_hook.PowerSGDState(None, RANK, max(warmup, 2), random_seed=seed)
    averager = PeriodicModelAverager(PERIOD, warmup)
    if method == "powersgd":
        network.register_comm_hook(low_rank, powerSGD_hook.powerSGD_hook)
    elif method == "local_sgd":
        local = post_localSGD_hook.PostLocalSGDState(None, None, warmup, False)
        network.register_comm_hook(local, post_localSGD_hook.post_localSGD_hook)
    optimizer = torch.optim.AdamW(module.parameters(), weight_decay=0.0, fused=True)
    rate = LearningRate(OPTIM["lr"], steps, "cosine", OPTIM["warmup_steps"])
    batches = np.array_split(draw_batches(seed), size, axis=1)[rank]
    outcome = Outcome()
    for step, batch in enumerate(batches[:steps]):
        optimizer.zero_grad()
        DEVICE.compute(len(batch))
        loss = compute_loss(network, batch)
        loss.backward()
        torch.nn.utils.clip_grad_norm_(module.parameters(), OPTIM["clip_norm"])
        optimizer.param_groups[0]["lr"] = rate.at(step)
        optimizer.step()
        if method == "local_sgd":
            averager.average_parameters(module.parameters())
        outcome.losses.append(loss.item())
    if steps == STEPS:
        average_parameters(module.parameters(), dist.group.WORLD)
        with torch.no_grad():
            final = compute_loss(module, held_out[rank::size])
        dist.all_reduce(final)
        outcome.final_loss = final.item() / size
    saving = {"ddp": 1, "local_sgd": PERIOD, "powersgd": low_rank.compression_stats()[0]}[method]
    each = all_reduce_bytes(4 * sum(tensor.numel() for tensor in module.parameters()), size)
    outcome.sent_bytes = round(each * (warmup + (steps - warmup) / saving))
    return outcome
