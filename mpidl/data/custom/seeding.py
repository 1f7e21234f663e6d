"""Seeds the global random generators for each call of a user's dataset or collate function."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from mpidl.usercode.generators import Seeding

Reseed = Callable[[int], None]
# Streams of seeds, so that a read and a collate call never draw the same numbers
READ, COLLATE, CONSTRUCT = range(3)

_MASK = 2**64 - 1
_in_use: list[Seeding] = []


def mix_seed(state: int, value: int) -> int:
    """Hash an integer into a 64-bit state with the finalizer of SplitMix64."""
    state = (state + (value + 1) * 0x9E3779B97F4A7C15) & _MASK
    state = ((state ^ state >> 30) * 0xBF58476D1CE4E5B9) & _MASK
    state = ((state ^ state >> 27) * 0x94D049BB133111EB) & _MASK
    return state ^ state >> 31


def stream_seed(stream: int, seed: int, epoch: int) -> int:
    """Return the base seed for one epoch, which `mix_seed` then combines with sample indices.

    Args:
        stream: What the seed is used for: `READ`, `COLLATE` or `CONSTRUCT`.
    """
    return mix_seed(mix_seed(mix_seed(0, stream), seed), epoch)


@cache
def _torch_generators() -> tuple[Any, ...]:
    # A dataset may import PyTorch as late as in its first read, which must be seeded too.
    return (import_module("torch").default_generator,) if find_spec("torch") else ()


@contextmanager
def private_generators() -> Iterator[Reseed]:
    """Yield a function that seeds PyTorch, NumPy and `random`, and restore all three afterwards.

    Saving the generator states costs twice as much as seeding, so use one `with` block for many
    reads.
    """
    with Seeding(_torch_generators()) as seeding:
        _in_use.append(seeding)
        try:
            yield lambda seed: seeding.reseed(seed >> 1, seed)
        finally:
            _in_use.pop()


def is_reading() -> bool:
    """Return whether a user's dataset code is running under `private_generators`."""
    return bool(_in_use)


@contextmanager
def seeded_imports() -> Iterator[None]:
    """Seed the random generators while a user's file is imported, as it may split data randomly."""
    with private_generators() as reseed:
        reseed(stream_seed(CONSTRUCT, 0, 1))
        yield
