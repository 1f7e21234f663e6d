"""Read and set the states of the random number generators of PyTorch, NumPy and `random`."""

from __future__ import annotations

import random
from typing import Any

import numpy as np
import torch

_BIT_GENERATORS = {
    name: getattr(np.random, name) for name in ("MT19937", "PCG64", "PCG64DXSM", "Philox", "SFC64")
}
_CLASSES: dict[str, Any] = {
    "torch": torch.Generator,
    "numpy": np.random.Generator,
    "numpy-legacy": np.random.RandomState,
    "python": random.Random,
}


def kind_of(value: Any) -> str:
    """Return "torch", "numpy", "numpy-legacy" or "python" for a random generator, else ""."""
    return next((kind for kind, cls in _CLASSES.items() if type(value) is cls), "")


def state_of(generator: Any) -> dict[str, Any]:
    """Return a copy of the state of a generator.

    Raises:
        TypeError: The generator uses a bit generator that is not part of NumPy.
    """
    kind = kind_of(generator)
    if kind == "torch":
        return {"kind": kind, "device": generator.device.type, "state": generator.get_state()}
    if kind == "python":
        return {"kind": kind, "state": generator.getstate()}
    state = generator.bit_generator.state if kind == "numpy" else generator.get_state(legacy=False)
    if state["bit_generator"] not in _BIT_GENERATORS:
        raise TypeError(f"the bit generator {state['bit_generator']} is not part of NumPy")
    seeds = generator.bit_generator.seed_seq if kind == "numpy" else None
    spawner = seeds.state if isinstance(seeds, np.random.SeedSequence) else None
    return {"kind": kind, "state": state, "seeds": spawner}


def load_state(generator: Any, saved: dict[str, Any]) -> None:
    """Restore a random generator from a state that `state_of` returned."""
    kind, state = kind_of(generator), saved["state"]
    if kind != saved["kind"]:
        raise ValueError(f"expected the state of a {kind} generator, got {saved['kind']}")
    if kind == "python":
        generator.setstate(state)
    elif kind == "numpy":
        _check_position(state)
        generator.bit_generator.state = state
        seeds = generator.bit_generator.seed_seq
        if saved["seeds"] and isinstance(seeds, np.random.SeedSequence):
            # The attributes that `spawn` uses are read-only.
            np.random.SeedSequence.__init__(seeds, **_checked_seeds(saved["seeds"]))
    else:
        if kind != "torch":
            _check_position(state)
        generator.set_state(state)


def create(saved: dict[str, Any]) -> Any:
    """Return a new generator with the state that `state_of` returned."""
    kind = saved["kind"]
    if kind == "torch":
        generator = torch.Generator(saved["device"])
    elif kind == "python":
        generator = random.Random(0)
    else:
        generator = _CLASSES[kind](_BIT_GENERATORS[saved["state"]["bit_generator"]](0))
    load_state(generator, saved)
    return generator


def reseeded(saved: dict[str, Any], seed: int) -> dict[str, Any]:
    """Return the state of a new generator of the same kind as `saved`, seeded with `seed`."""
    kind = saved["kind"]
    if kind == "torch":
        return state_of(torch.Generator(saved["device"]).manual_seed(seed))
    if kind == "python":
        return state_of(random.Random(seed))
    return state_of(_CLASSES[kind](_BIT_GENERATORS[saved["state"]["bit_generator"]](seed)))


def _check_position(state: dict[str, Any]) -> None:
    """Reject a generator state with an out-of-range buffer index, which NumPy would not check."""
    if not (0 <= state["state"].get("pos", 0) <= 624 and 0 <= state.get("buffer_pos", 0) <= 4):
        raise ValueError("the position of a NumPy generator is out of range")


def _checked_seeds(seeds: dict[str, Any]) -> dict[str, Any]:
    if seeds["pool_size"] > 1024:
        raise ValueError("the entropy pool of a NumPy generator is too large")
    return seeds
