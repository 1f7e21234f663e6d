"""Refuses opened files whose samples are incomplete, or whose label is in doubt."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from mpidl.base.messages import MessageText, Option
from mpidl.comm.context import Context
from mpidl.data.schema.plan_options import write_option
from mpidl.data.sources.source import (
    Roles,
    Source,
    name_files,
)
from mpidl.data.storage.arrays.unwritten import LostRows, LostSamples
from mpidl.data.storage.hdf5 import has_writer
from mpidl.errors import DataError

MAX_PROBED = 1000  # files whose lock is tested


def check_source(
    source: Source, paths: Sequence[Path], roles: Roles, context: Context | None
) -> None:
    """Raise DataError if the source of the files `paths` must not be used as it is."""
    if roles.rows == (0, None) and not roles.trims and (context is None or context.is_root):
        _refuse_open_files(source, paths)
    _refuse_lost_samples(source, roles, name_files(paths))
    if not (roles.labels or roles.known):
        _refuse_components(source, name_files(paths))


def _refuse_open_files(source: Source, paths: Sequence[Path]) -> None:
    """Raise DataError if a source file is open for writing. Of many files, test the last ones."""
    if source.places and paths[0].is_dir():
        paths = [Path(path) for path in source.places.blocks.paths[-MAX_PROBED:] if path]
    busy = [path for path in paths[-MAX_PROBED:] if path.is_file() and has_writer(path)]
    if busy:
        raise DataError(
            "is still open for writing, so samples may be missing or all zero",
            where=name_files(busy),
            file=busy[0],
            remedy="close the file, or wait until its writer has; 'mpidl shard' and 'mpidl index' "
            "can select the finished samples with --rows",
        )


def _refuse_lost_samples(source: Source, roles: Roles, where: str) -> None:
    """Raise DataError if samples were never written, unless the options say what to do."""
    note = next((note for note in source.notes if isinstance(note, LostSamples)), None)
    is_trimmed = roles.trims or (roles.rows != (0, None) and not isinstance(note, LostRows))
    if note is None or is_trimmed or (roles.known and not roles.labels):
        return
    features = [name for name, field in source.fields.items() if field.role == "feature"]
    name = (features or [*source.fields])[0]
    if roles.plan.array(name).kind == "number":
        return
    raise DataError(
        str(note),
        file=where,
        remedy="complete or omit these files, or select the written samples: 'mpidl shard' and "
        "'mpidl index' take --rows START:STOP and --isel sample=RANGE,RANGE; if the fill values "
        f"are data, add {write_option('--read', name, 'number')}",
    )


def _refuse_components(source: Source, where: str) -> None:
    """Raise DataError if only its name makes "y" the label, although it resembles "x" and "z"."""
    fields = [source.fields[name] for name in "xyz" if name in source.fields]
    if len(fields) < 3 or len({(field.dtype, field.shape) for field in fields}) > 1:
        return
    if fields[1].role == "label":
        raise DataError(
            "has x, y and z of one type and shape, so 'y' may be the label or a component",
            file=where,
            column="y",
            remedy=MessageText(
                "name the label, as in ", Option("--label", "y"), ", or add --read y=feature"
            ),
        )
