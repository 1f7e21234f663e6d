"""Seeds the random generators for each call of a user's dataset or collate function."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from mpidl.base.usercode import generators
from mpidl.base.usercode.generators import Generators, Seeding

Reseed = Callable[[int], None]
# Streams of seeds, so that a read and a collate call never draw the same numbers
READ, COLLATE, CONSTRUCT, SET_EPOCH, COMPARE, ORDER = range(6)
_SPLIT_STREAMS = {"train": 0, "validation": 10, "test": 20}

_MASK = 2**64 - 1
_in_use: list[Seeding] = []


def mix_seed(state: int, value: int) -> int:
    """Hash an integer into a 64-bit state with the finalizer of SplitMix64."""
    state = (state + (value + 1) * 0x9E3779B97F4A7C15) & _MASK
    state = ((state ^ state >> 30) * 0xBF58476D1CE4E5B9) & _MASK
    state = ((state ^ state >> 27) * 0x94D049BB133111EB) & _MASK
    return state ^ state >> 31


def stream_seed(stream: int, seed: int, epoch: int, split: str = "train") -> int:
    """Return the base seed for one epoch, which `mix_seed` then combines with sample indices.

    Args:
        stream: What the seed is used for, such as `READ`.
    """
    return mix_seed(mix_seed(mix_seed(0, stream + _SPLIT_STREAMS[split]), seed), epoch)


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


class OwnedGenerators:
    """Seeds the generators that a user's objects own, for example in MONAI's transforms.

    Each object is searched once. Generators with equal states get equal seeds, because they may be
    meant to draw in lockstep, for example for an image and its mask.
    """

    def __init__(self) -> None:
        self._known: dict[int, tuple[Any, list[Generators]]] = {}  # by id; keeps the owner alive
        self._checked: set[int] = set()
        self._saved: set[int] = set()
        self._restores = ExitStack()

    def seed(self, owner: Any, seed: int, reseed: Reseed) -> None:
        """Seed the generators of `owner`, and with `reseed` the global ones."""
        reseed(seed)
        key = id(owner)
        if key not in self._known:
            self._known[key] = owner, self._find(owner)
        for named in self._known[key][1]:
            if key not in self._saved:
                self._restores.callback(generators.restore, named, generators.capture(named))
            generators.seed_owned(named, seed)
        self._saved.add(key)

    def has_new(self, owner: Any) -> bool:
        """Return whether the first use of `owner` has created generators, which were not seeded."""
        if id(owner) in self._checked:
            return False
        self._checked.add(id(owner))
        self.restore()
        before, self._known[id(owner)] = self._known[id(owner)], (owner, self._find(owner))
        return before[1] != self._known[id(owner)][1]

    @staticmethod
    def _find(owner: Any) -> list[Generators]:
        """Return each generator under the path of the first generator that has the same state."""
        paths: dict[bytes, str] = {}
        return [
            {paths.setdefault(generators.fingerprint(generator), path): generator}
            for path, generator in generators.find({"": owner}).items()
        ]

    def restore(self) -> None:
        """Undo the seeding, because a model or another dataset may share the generators."""
        self._restores.close()
        self._saved.clear()
