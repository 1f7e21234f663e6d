"""The running statistics of shards, which take up to 400 kB for each field of each shard."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from msgspec.structs import replace

from mpidl.data.prepare.fields import Tally, has_statistics, merge_tallies
from mpidl.data.schema.field import Field
from mpidl.data.schema.missing import with_nan
from mpidl.data.schema.ranges import Box
from mpidl.data.writing.records import SampleSchema, Stretch, Tallies

SEPARATE_SHARDS = 16  # up to so many are merged in the order of their files, on any number of ranks


def add_to_tally(
    tally: Tally, values: np.ndarray, field: Field, schema: SampleSchema, box: Box | None = None
) -> None:
    """Add the stored values of some samples, or of one box of each."""
    if schema.missing and has_statistics(field):
        values = with_nan(values, field.fill)
    tally.add(values, field.role, None if box is None else (field.shape, box))


def join_tallies(parts: Sequence[Tallies]) -> Tallies:
    """Merge the tallies of consecutive samples. A part without samples may be empty."""
    parts = [part for part in parts if part]
    names = parts[0] if parts else {}
    return {name: merge_tallies([part[name] for part in parts]) for name in names}


def join_stretches(first: Sequence[Stretch], second: Sequence[Stretch]) -> list[Stretch]:
    """Concatenate stretches of one publication. If many have tallies, one takes them all."""
    stretches = [*first, *second]
    tallied = [number for number, stretch in enumerate(stretches) if stretch.tallies]
    if len(tallied) > SEPARATE_SHARDS:
        merged = join_tallies([stretch.tallies for stretch in stretches])
        for number in tallied:
            stretches[number] = replace(stretches[number], tallies={})
        stretches[tallied[0]] = replace(stretches[tallied[0]], tallies=merged)
    return stretches
