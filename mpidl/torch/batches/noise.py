"""Makes sure that ranks with the same seed draw different random numbers for their samples."""

from __future__ import annotations

import hashlib
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader

from mpidl import distributed as dist
from mpidl.base.log import logger
from mpidl.base.usercode import generators
from mpidl.base.usercode.inspection import is_a
from mpidl.errors import ConfigError
from mpidl.torch.resume.frames import FrameView, script_frame

_FEW_DRAWS = 8  # per step; fewer may select a branch or a size, however small the batch is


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


class NoiseWatch:
    """Finds the script's generator objects that draw a number for each sample of a batch.

    They are not reseeded, because the ranks may need them to take the same branches.
    """

    def __init__(self) -> None:
        self._by_path: generators.Generators = {}
        self._captured: list[tuple[str, Any, dict[str, Any]]] = []  # path, generator and state
        self._reported: set[str] = set()

    def clear(self) -> None:
        """Watch no generator until the next `capture`."""
        self._captured = []

    def capture(self, *, searches: bool) -> None:
        """Copy the states of the generators before a step, after looking for them if `searches`."""
        if searches:
            frame = script_frame()
            variables = FrameView(frame, frame.f_globals)
            # A step may read another loader, which seeds each sample or is equal on all ranks.
            loaders = {name: it for name, it in variables.items() if is_a(it, DataLoader)}
            parts = {name: [it.generator, it.sampler, it.dataset] for name, it in loaders.items()}
            loading = generators.find(parts).values()
            self._by_path = {
                path: generator
                for path, generator in generators.find(variables).items()
                if generators.can_create(generator) and generator not in loading
            }
        states = generators.capture(self._by_path)
        self._captured = [(path, self._by_path[path], state) for path, state in states.items()]

    def list_drawn(self, samples: int) -> tuple[tuple[str, int], ...]:
        """Return the path and first number of each generator that has drawn `samples` or more."""
        drawn = []
        for path, generator, state in self._captured:
            earlier = _peek(state, max(samples, _FEW_DRAWS))
            if earlier and _peek(generators.state_of(generator), 1)[0] not in earlier:
                drawn.append((path, earlier[0]))
        return tuple(drawn)

    def report_equal(self, drawn: list[tuple[str, int]], *, stops: bool) -> None:
        """Raise or warn if the joined results of the ranks' `list_drawn` repeat an entry."""
        for (path, _), ranks in Counter(drawn).items():
            if ranks > 1 and (stops or path not in self._reported):
                error = ConfigError(
                    f"the generator {path} draws the same numbers on {ranks} ranks, so their "
                    "samples get the same noise",
                    where="use_all_ranks",
                    remedy="add mpidl.torch.rank() to its seed, or use the global generators. If "
                    "the ranks must share these numbers, create the generator in each step, as in "
                    "default_rng(step)",
                    agreed=True,
                )
                if stops:
                    raise error
                self._reported.add(path)
                if dist.rank() == 0:
                    logger.warning(str(error))


def _peek(state: dict[str, Any], count: int) -> list[int]:
    """Return the raw words from which a generator would compute its next `count` floats."""
    generator = generators.create(state)
    match state["kind"]:
        case "torch":
            floats = torch.rand(
                count, generator=generator, dtype=torch.float32, device=generator.device
            )
            return list((floats * 2**24).long().tolist())
        case "python":
            return [generator.getrandbits(32) for _ in range(2 * count)]
        case "numpy":
            return list((generator.bit_generator.random_raw(count) % 2**32).tolist())
        case "numpy-legacy":
            return list(generator.randint(2**32, size=2 * count, dtype=np.uint32).tolist())
    return []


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
