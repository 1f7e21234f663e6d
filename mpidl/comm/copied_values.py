"""Warns if a resume gives the values of a job with one rank to several ranks."""

from __future__ import annotations

from collections.abc import Mapping
from numbers import Number

from mpidl.log import logger


def warn_of_copied_values(values: Mapping[str, object], saved_ranks: int, ranks: int) -> None:
    """Name the values that may belong to one rank, such as the state of its generator.

    With several saved ranks, a comparison shows which values are common. Single numbers and strings
    are mostly steps and names, and get no warning.
    """
    names = [name for name, value in values.items() if not isinstance(value, Number | str | None)]
    if names and saved_ranks == 1 < ranks:
        logger.warning(
            f"all {ranks} ranks get the same {', '.join(map(repr, names))}, because one rank has "
            "saved the values\n  what to do: if the ranks need different values, as for random "
            "generators, save the number of ranks too, and restore them only if it is unchanged"
        )
