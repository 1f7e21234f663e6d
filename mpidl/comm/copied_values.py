"""Finds the random generators that a job with one rank has saved, and several ranks would share."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

MERSENNE_WORDS = 625  # in `random.getstate()`
TORCH_STATE_BYTES = 5056  # of `torch.get_rng_state()`


def describe_copied_generators(values: Mapping[str, object], saved_ranks: int, ranks: int) -> str:
    """Return the problem if each rank would get the same generator state; otherwise "".

    With several saved ranks, a comparison has already shown which values are common.
    """
    if not saved_ranks == 1 < ranks:
        return ""
    names = [repr(name) for name, value in values.items() if _has_generator_state(value)]
    if not names:
        return ""
    return (
        f"one rank has saved the state of a random generator in {', '.join(names)}, from which "
        f"all {ranks} ranks would draw the same numbers"
    )


def _has_generator_state(value: object) -> bool:
    if isinstance(value, Mapping):
        return "bit_generator" in value or any(map(_has_generator_state, value.values()))
    if isinstance(value, np.ndarray):
        return bool(value.dtype == np.uint8 and value.shape == (TORCH_STATE_BYTES,))
    if not isinstance(value, list | tuple):
        return False
    if len(value) == 5 and isinstance(value[0], str) and value[0] == "MT19937":
        return True  # of `numpy.random.get_state()`
    if len(value) == 3 and isinstance(value[1], list | tuple) and len(value[1]) == MERSENNE_WORDS:
        return isinstance(value[0], int)
    return any(map(_has_generator_state, value))
