"""Gives each micro-batch its own numbers from the random generators that a module owns."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import TypeAlias

from torch.nn import Module

from mpidl.adapter.snapshot.walk import Walk, display_name
from mpidl.base.usercode import generators

# Yields a disposable instance, and a function that trains it on a batch of so many samples
DisposablePasses: TypeAlias = AbstractContextManager[tuple[Module, Callable[[int], object]]]
BATCH_SIZES = (2, 5)


def list_generators(module: Module) -> generators.Generators:
    """Return the generators among a module's attributes by name, without the global ones."""
    common = set(map(id, generators.global_generators().values()))
    return {
        display_name(path): entry.value
        for path, entry in Walk(module).entries.items()
        if generators.kind_of(entry.value) and id(entry.value) not in common
    }


def find_sampling_generators(passes: DisposablePasses) -> tuple[str, ...]:
    """Return the generators from which a larger batch draws more numbers.

    Any other generator, such as one that picks a branch, must stay common to all ranks.
    """
    fingerprints = []
    with passes as (module, run):
        by_name = list_generators(module)
        initial = generators.capture(by_name)
        for samples in BATCH_SIZES:
            with suppress(Exception):  # the run reports an error with its position
                run(samples)
            fingerprints.append({n: generators.fingerprint(g) for n, g in by_name.items()})
            generators.restore(by_name, initial)
    return tuple(name for name in by_name if fingerprints[0][name] != fingerprints[1][name])


@contextmanager
def seeding_generators(by_name: generators.Generators, seed: int) -> Iterator[None]:
    """Seed the generators, and restore them on exit, so that they stay equal on all ranks."""
    states = generators.capture(by_name)
    generators.seed_owned(by_name, seed)
    try:
        yield
    finally:
        generators.restore(by_name, states)
