"""Opens a stored dataset or raw files as a `SampleSource` for a trained model."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Protocol

import numpy as np

from mpidl.assembly.evaluate import CheckedReader
from mpidl.comm.context import Context
from mpidl.data.admission import open_signed
from mpidl.data.formats import open_source
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.manifest import NAME as MANIFEST
from mpidl.data.schema.manifest import load_manifest
from mpidl.data.schema.plan import label_kind, training_options
from mpidl.data.sources.series_windows import Windows, cut_series
from mpidl.data.sources.source import Source, together
from mpidl.errors import DataError, MpidlError
from mpidl.files import reading
from mpidl.inference.inputs.ids import Columns, find_key, make_ids
from mpidl.inference.inputs.raw import RawSamples
from mpidl.inference.predict import Predictor
from mpidl.log import logger
from mpidl.storage import content_sha256
from mpidl.task import InputSpec, Task

Shapes = dict[str, tuple[int, ...]]


def follow_samples(
    predictor: Predictor,
    paths: Sequence[Path],
    context: Context,
    options: Mapping[str, Any] | None = None,
) -> None:
    """Adapt a model to the grid size of the samples in `paths`. Collective.

    Args:
        predictor: The model. A model-parallel predictor is left unchanged.
        paths: A dataset, or raw files.
        options: Options of `open_source`, for raw files.

    Raises:
        ShapeError: The samples have a size that the model cannot adapt to.
    """
    if type(predictor) is not Predictor or len(predictor.task.input_shape) < 2:
        return
    look = f"looking at {', '.join(map(str, paths))}"
    shapes = context.on_root(lambda: _shapes(paths, predictor.spec, options or {}), look, Shapes)
    with context.fail_together(look):
        predictor.follow(shapes)


def _shapes(paths: Sequence[Path], spec: InputSpec, options: Mapping[str, Any]) -> Shapes:
    """Return the shape of each field. Errors are ignored here and reported by the later read."""
    with suppress(MpidlError, OSError):
        if is_dataset(paths):
            return {n: field.shape for n, field in load_manifest(paths[0]).fields.items()}
        fields = open_as_trained(paths, spec, options).fields
        return {name: field.shape for name, field in fields.items()}
    return {}


class SampleSource(Protocol):
    """Random access to the samples for a prediction."""

    @property
    def units(self) -> Mapping[str, str]:
        """Return the units of the fields that have units."""

    def __len__(self) -> int: ...

    def read(self, low: int, high: int) -> Arrays:
        """Return samples [low, high) by field, with tokens and labels checked for range."""

    def ids(self, low: int, arrays: Arrays) -> Columns:
        """Return the index and key columns for `arrays`, which start at sample `low`."""

    def close(self) -> None:
        """Close all files."""


class _StoredSamples:
    """A `SampleSource` over a stored dataset. The constructor is collective.

    Args:
        names: The fields to read.
        context: The ranks, which verify the files in parallel.
    """

    def __init__(
        self,
        folder: Path,
        names: Sequence[str],
        task: Task,
        context: Context,
    ) -> None:
        self._reader = open_signed(folder, context, driver="posix")
        fields = self._reader.manifest.fields
        self._checked = CheckedReader(self._reader, task.missing_in(fields))
        self.units: Mapping[str, str] = {
            name: field.units for name, field in fields.items() if field.units
        }
        kinds = {name: (field.shape, field.dtype) for name, field in fields.items()}
        self._key = find_key(kinds, names)
        self._reader.select([*names, self._key])

    def __len__(self) -> int:
        return len(self._reader)

    def read(self, low: int, high: int) -> Arrays:
        return self._checked.read(low, high)

    def ids(self, low: int, arrays: Arrays) -> Columns:
        count = len(next(iter(arrays.values())))
        return make_ids(np.arange(low, low + count), arrays, self._key)

    def close(self) -> None:
        self._reader.close()


def open_samples(
    paths: Sequence[Path],
    task: Task,
    context: Context,
    *,
    scored: bool = False,
    options: Mapping[str, Any] | None = None,
) -> SampleSource:
    """Open a dataset or raw files and check them against the model's inputs. Collective.

    Args:
        paths: A folder with a manifest, or raw files.
        scored: The targets are needed too, for metrics.
        options: Options of `open_source`, for raw files.

    Raises:
        DataError: The samples do not match the model, or cannot be read.
    """
    where, spec = ", ".join(map(str, paths)), task.spec
    samples: SampleSource
    names: list[str] = []
    with context.fail_together(f"opening {where}"):
        if is_dataset(paths):
            task.check(load_manifest(paths[0]), where, needs_label=scored)
            names = [field.name for field in spec.features]
            if scored:
                names = [*spec.field_names, *task.extra_fields]
    if names:
        samples = _StoredSamples(paths[0], names, task, context)
    else:
        given = {**(options or {}), "context": context}
        samples = open_raw(paths, task, scored=scored, options=given, loud=context.is_root)
    with context.fail_together(f"opening {where}"):
        if not len(samples):
            raise DataError("has no samples", file=where, remedy="give other data")
    return samples


def open_raw(
    paths: Sequence[Path],
    task: Task,
    *,
    scored: bool = False,
    options: Mapping[str, Any] | None = None,
    loud: bool = True,
) -> RawSamples:
    """Open raw files the same way as the model's training data.

    Collective if `options` have a context.

    Args:
        scored: The targets are needed too, for metrics.
        options: Options of `open_source`.
        loud: Log notes about assumptions that were made.

    Raises:
        DataError: The samples do not match the model, or cannot be read.
    """
    where = ", ".join(map(str, paths))
    source = open_as_trained(paths, task.spec, options or {}, scored=scored)
    with together((options or {}).get("context"), f"opening {where}"):
        samples = RawSamples(source, task, where, scored=scored)
        for text in source.notes if loud else ():
            logger.notice(text)
        return samples


def open_as_trained(
    paths: Sequence[Path], spec: InputSpec, options: Mapping[str, Any], *, scored: bool = False
) -> Source:
    """Open raw files the way a model's training data were read. Every command goes through here.

    Collective if `options` contain a context.

    Args:
        options: Arguments of `open_source` from the user, which take precedence.
        scored: Whether the targets are needed too.

    Raises:
        DataError: The files cannot be read.
    """
    where = ", ".join(map(str, paths))
    given = as_trained(spec, options)
    source = open_source(paths, **given)
    with together(given.get("context"), f"opening {where}"):
        windows = Windows.known(given["known"].values())
        return cut_series(source, windows, where, targets=scored) if windows else source


def as_trained(spec: InputSpec, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of `open_source` for a model's inputs, overridden by `options`."""
    target = spec.target
    features, labels = (
        {field.name: field for field in fields} for fields in (spec.features, target.fields)
    )
    kind = label_kind(target.classes, target.class_names)
    return training_options(features, labels, kind, spec.plan, options)


def is_dataset(paths: Sequence[Path]) -> bool:
    """Return whether `paths` is a single stored dataset, as opposed to raw files."""
    return len(paths) == 1 and (paths[0] / MANIFEST).is_file()


def identify_samples(paths: Sequence[Path], options: Mapping[str, Any]) -> str:
    """Return a fingerprint of the data, so that a prediction resumes only on the same data.

    For a dataset it covers the manifest, which holds the shard digests. For raw files it covers
    their names, sizes and modification times. The reading `options` are included.

    Raises:
        DataError: A file cannot be accessed.
    """
    digest = hashlib.sha256()
    for path in paths:
        with reading(path):
            if is_dataset([path]):
                digest.update(content_sha256(path / MANIFEST).encode())
                continue
            # links to nowhere hold no samples
            files = filter(Path.exists, sorted(path.rglob("*"))) if path.is_dir() else [path]
            for file in files:
                status = file.stat()
                stamp = f"{file.absolute()}\0{status.st_size}\0{status.st_mtime_ns}\0"
                digest.update(stamp.encode(errors="surrogateescape"))
    digest.update(repr(sorted((name, str(value)) for name, value in options.items())).encode())
    return digest.hexdigest()
