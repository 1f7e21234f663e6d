"""An epoch of the examples with custom steps, compared with PyTorch DDP (gloo) and a DataLoader.

    mpirun -n 2 python scripts/bench/custom_steps.py potential diffusion lora

Both train the same module on the same dataset and global batch, and their epochs alternate within
one run. An epoch takes as long as its slowest rank; the first is a warm-up; the table has medians.
mpidl runs its trainer with the usual logging. DDP takes each rank's batch in one pass, with a fused
optimizer, gradients as bucket views and no buffer broadcasts. Neither evaluates or saves within the
measured time. Each example runs with the micro-batches of earlier defaults, and
with one per rank.
"""

from __future__ import annotations

import argparse
import socket
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import mpidl  # noqa: F401  (MPI before anything else)

# isort: split
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.optim import swa_utils
from torch.utils.data import DataLoader, DistributedSampler

from mpidl.comm.context import Context, init
from mpidl.config import Config, load_config
from mpidl.modeling.custom.build import step_layer
from mpidl.observe.table import markdown_table
from mpidl.train.observers.events import Observer
from mpidl.train.trainer import Trainer

EXAMPLES = Path(__file__).parents[2] / "examples"


class StepLoss(torch.nn.Module):
    """A module whose forward pass is the loss of `training_step`, as DDP needs it."""

    def __init__(self, module: Any) -> None:
        super().__init__()
        self.module = module

    def forward(self, batch: Any) -> Any:
        result = self.module.training_step(batch)
        loss = result["loss"] if isinstance(result, dict) else result
        terms = loss if isinstance(loss, list) else [loss]
        return sum(term[0] / term[1] if isinstance(term, tuple) else term for term in terms)


def make_ddp_epoch(trainer: Trainer) -> Callable[[int], None]:
    """Return a function that trains a new instance of the job's module for one epoch."""
    config, dataset = trainer.config, trainer.parts.data.train.dataset
    module = StepLoss(step_layer(trainer.parts.model).new_module()).train()
    network = DistributedDataParallel(
        module, forward_sync_buffers=False, gradient_as_bucket_view=True
    )
    trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
    kind = {"adam": torch.optim.Adam, "adamw": torch.optim.AdamW}[config.optim.name]
    optimizer = kind(trained, config.optim.lr / 10, fused=True)  # lower: it has no schedule
    average = [parameter.detach().clone() for parameter in trained] if config.optim.ema else []
    update_average = swa_utils.get_ema_multi_avg_fn(config.optim.ema)
    sampler: Any = DistributedSampler(dataset.samples)
    size = config.train.global_batch // trainer.context.size
    loader = DataLoader(dataset.samples, size, sampler=sampler, collate_fn=dataset.collate)

    def train_epoch(epoch: int) -> None:
        sampler.set_epoch(epoch)
        for batch in loader:
            optimizer.zero_grad()
            network(batch).backward()
            if config.optim.clip_norm:
                torch.nn.utils.clip_grad_norm_(trained, config.optim.clip_norm)
            optimizer.step()
            if average:
                update_average(average, trained, None)

    return train_epoch


class Alternation(Observer):
    """Times each epoch of a trainer, and runs an epoch of DDP after it."""

    def __init__(self, trainer: Trainer) -> None:
        self.seconds: list[tuple[float, float]] = []
        self._context = trainer.context
        self._ddp_epoch = make_ddp_epoch(trainer)
        self._begin = 0.0

    def epoch_started(self) -> None:
        self._context.barrier()
        self._begin = time.perf_counter()

    def epoch_finished(self) -> None:
        ours = self._lap()
        self._ddp_epoch(len(self.seconds))
        self.seconds.append((ours, self._lap()))

    def _lap(self) -> float:
        slowest = max(self._context.allgather_object(time.perf_counter() - self._begin, float))
        self._begin = time.perf_counter()
        return slowest


def measure(name: str, config: Config, context: Context) -> dict[str, object]:
    """Train a job alternately with mpidl and DDP, and return its row of the table."""
    trainer = Trainer(config, context)
    trainer.prepare(overwrite=True)
    alternation = Alternation(trainer)
    trainer.observers.append(alternation)
    trainer.run()
    trainer.close()
    rounds = alternation.seconds[1:]
    return {
        "example": name,
        "micro-batches": config.train.micro_batches,
        "mpidl, s": statistics.median(ours for ours, _ in rounds),
        "PyTorch DDP, s": statistics.median(theirs for _, theirs in rounds),
        "mpidl / DDP": statistics.median(ours / theirs for ours, theirs in rounds),
    }


def start_gloo(context: Context) -> None:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = context.bcast_object(probe.getsockname()[1], int)
    address = f"tcp://127.0.0.1:{port}"
    dist.init_process_group("gloo", address, rank=context.rank, world_size=context.size)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("examples", nargs="*", default=["potential", "diffusion", "lora"])
    parser.add_argument("--rounds", type=int, default=7, help="measured epochs of each contender")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE")
    args = parser.parse_args()
    context, rows = init(), []
    start_gloo(context)
    with tempfile.TemporaryDirectory() as scratch:
        output = context.bcast_object(scratch, str)
        settings = [f"train.epochs={args.rounds + 1}", f"train.output={output}/run", *args.set]
        for name in args.examples:
            path = EXAMPLES / name / "run.toml"
            for count in dict.fromkeys((load_config(path).train.micro_batches, context.size)):
                config = load_config(path, [*settings, f"train.micro_batches={count}"])
                rows.append(measure(name, config, context))
        context.barrier()
    if context.is_root:
        print(markdown_table(rows), flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
