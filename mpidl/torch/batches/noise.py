"""Reseeds random number generators, so that ranks with the same seed draw different numbers."""

from __future__ import annotations

import hashlib
import random
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import torch

from mpidl import distributed as dist
from mpidl.base.usercode import generators


def separate_generators() -> None:
    """Reseed the global RNGs that are in the same state as on some lower rank. Collective.

    Rank 0 is never reseeded, so it shuffles and initializes as one process does. The new seed
    depends only on the old state and the rank, which keeps seeded and resumed loops repeatable.
    """
    digests = _digests()
    rank = dist.rank()
    lower_ranks = dist.all_gather_object(digests)[:rank]
    for name, digest in digests.items():
        if any(other[name] == digest for other in lower_ranks):
            _reseed(name, digest, rank)


@dataclass(frozen=True)
class WorkerInit:
    """A `worker_init_fn` that calls the user's function, then reseeds the RNGs for this rank."""

    original: Callable[[int], None] | None
    rank: int

    def __call__(self, worker: int) -> None:
        """Initialize a worker process of a DataLoader."""
        if self.original is not None:
            self.original(worker)
        for name, digest in _digests().items():
            _reseed(name, digest, self.rank)


def _digests() -> dict[str, str]:
    with np.printoptions(threshold=0, edgeitems=4):  # formatting all 624 words takes milliseconds
        numpy_state = repr(np.random.get_state(legacy=False))  # noqa: NPY002
    states = {
        "torch": torch.get_rng_state().numpy().tobytes(),
        "numpy.random": numpy_state.encode(),
        "random": repr(random.getstate()).encode(),
    }
    return {name: hashlib.sha256(state).hexdigest() for name, state in states.items()}


def _reseed(name: str, digest: str, rank: int) -> None:
    seed = int.from_bytes(hashlib.sha256(f"{digest} {rank}".encode()).digest()[:8], "little")
    if name == "torch":
        torch.manual_seed(seed)  # also seeds the GPUs
    else:
        generators.set_seed(generators.global_generators()[name], seed)
