"""Carries mpidl's variables past a user's launcher, which may clear the environment.

They are passed as arguments, because a wrapper script may interpret the first words of a command:

    ./wrapper.sh mpidl train run.toml --job-variable=MPIDL_WATCHDOG=60

A rank sets only those that it lacks, so a value from the wrapper applies.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from itertools import pairwise

from mpidl.base.environment import JOB_VARIABLE


def carry_as_arguments(launcher: Sequence[str], rank: Sequence[str]) -> list[str]:
    """Return the whole command, with an option of the rank's command for each variable."""
    options = [JOB_VARIABLE + assignment for assignment in _list_assignments(launcher)]
    end = [*rank, "--"].index("--")
    return [*launcher, *rank[:end], *options, *rank[end:]]


def _list_assignments(launcher: Sequence[str]) -> list[str]:
    """Return NAME=VALUE, except for variables that the launcher sets or removes, and secrets."""
    # The batch script has added `-x NAME` for each variable to Open MPI's options.
    text = " ".join(word for before, word in pairwise(["", *launcher]) if before != "-x")
    return [
        f"{name}={value}"
        for name, value in os.environ.items()
        if name.startswith("MPIDL_") and name not in text
        if not name.endswith("PASSPHRASE_COMMAND")
    ]
