"""Merges the running statistics (tallies) of a writer's shards.

A `Stretch` is a run of consecutive samples of one rank: a range of its journal, or a shard. A
publication adds all pending stretches to the manifest at once, with their joint statistics. It
needs only the sum of their tallies, so it does not matter which stretch carries a tally.

A tally takes up to 400 kB for each field of each shard, and rank 0 receives all of them. Beyond
`SEPARATE_SHARDS` tallies, `join_stretches` therefore merges them on the way.

For example, 16 ranks have written one shard each. Rank 0 receives 16 stretches with a tally each.
With 17 such ranks, it receives 17 stretches: the first has the tally of all samples, and the other
16 have none.
"""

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
    """Concatenate stretches of one publication. Merge their tallies if there are many."""
    stretches = [*first, *second]
    tallied = [number for number, stretch in enumerate(stretches) if stretch.tallies]
    if len(tallied) > SEPARATE_SHARDS:
        merged = join_tallies([stretch.tallies for stretch in stretches])
        for number in tallied:
            stretches[number] = replace(stretches[number], tallies={})
        stretches[tallied[0]] = replace(stretches[tallied[0]], tallies=merged)
    return stretches
