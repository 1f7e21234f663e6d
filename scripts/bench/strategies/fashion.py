"""The Fashion-MNIST settings that the benchmarks of strategies share."""

from __future__ import annotations

from pathlib import Path
from typing import Any

DATA = (Path(__file__).parents[3] / "data" / "fashion-mnist").resolve()
SYNCHRONOUS = ("allreduce", "local_sgd", "gossip")
ASYNCHRONOUS = (
    "async_gossip",
    "hogwild",
    "parameter_server",
    "parameter_server+overlap",
    "one_sided_server",
    "one_sided_server+overlap",
)
OPTIMIZERS = {
    "SGD": {"name": "sgd", "lr": 0.05, "nesterov": True},
    "Adam": {"name": "adam", "lr": 0.001},
}


def sections(strategy: str, optimizer: str = "SGD", **train: int) -> dict[str, Any]:
    """Return the settings of examples/fashion-mnist/mlp.toml, for two epochs with batch 256.

    Args:
        strategy: A strategy's name, optionally followed by "+overlap".
        train: Further settings of the section [train].
    """
    name, _, option = strategy.partition("+")
    return {
        "sync": {"strategy": name} | ({option: True} if option else {}),
        "optim": OPTIMIZERS[optimizer] | {"weight_decay": 1e-4, "warmup_epochs": 0.5},
        "train": {"epochs": 2, "global_batch": 256, "micro_batches": 1} | train,
    }
