"""Orders axes of equal length for models up to 0.8.0, which store --axes but no dimension names.

Take a file with cubes (i, j, k), which `--axes sample,z,y,x` has named for the training. Without
that option, i counts as x. Both readings fit the model, so only the training's names can decide.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from mpidl.base.log import WarningText
from mpidl.data.sources.source import Source
from mpidl.errors import DataError
from mpidl.importers.formats import open_source
from mpidl.importers.planning.recall import Options, recall_options
from mpidl.migrations.recovery.inputs import find_ambiguous_plan
from mpidl.task import InputSpec


def settle_axis_order(
    source: Source,
    spec: InputSpec,
    paths: Sequence[Path],
    given: Options,
    specified: Options,
    *,
    has_labels: bool,
) -> Source:
    """Return the files as the stored --axes reads them, if that is proven to be the trained order.

    Otherwise return `source`, with a warning if the order is unknown. See `open_as_planned` for
    the other arguments.
    """
    files = find_ambiguous_plan(spec)
    if files is None or not any(any(source.grid(name).names) for name in source.fields):
        return source
    stored = source
    with suppress(DataError):  # the files have another layout
        stored = open_source(
            paths, **recall_options(files, given, specified, has_labels=has_labels)
        )
    names = [name for name in files.shapes if name in source.fields and name in stored.fields]
    if any(source.fields[name].shape != stored.fields[name].shape for name in names):
        return source
    names = [name for name in names if source.grid(name).names != stored.grid(name).names]
    if not names:
        return source
    proven = [each for each in (source, stored) if _has_trained_order(each, spec, names)]
    if len(proven) == 1:
        return proven[0]
    name = names[0]
    axes = ",".join(stored.plan.array(name).axes if stored.plan else ())
    text = (
        f"{name!r} may reach the model transposed: by the names of its dimensions, it is read as "
        f"({', '.join(source.grid(name).names)}). If the files are laid out like the training "
        f"files, add --axes {axes}"
    )
    return source.with_notes([WarningText(text)])


def _has_trained_order(source: Source, spec: InputSpec, names: Sequence[str]) -> bool:
    trained = spec.dimension_names or {}
    if all(name in trained for name in names):
        return all(source.grid(name).names == trained[name] for name in names)
    # The names of a target's levels, such as "b,i=0", show which dimension held the channels.
    levels = (field.levels[0] for field in spec.target.fields if field.levels)
    channels = {level.partition(",")[2].partition("=")[0] for level in levels}
    return all(channels.intersection(source.grid(name).names[-1:]) for name in names)
