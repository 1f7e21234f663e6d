"""Hands the results of --open to the importers of NetCDF files, tables and .npz archives."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from functools import lru_cache, partial
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from mpidl.base.registry import NoOptions
from mpidl.comm.context import Context, together
from mpidl.data.schema.description import SampleBlocks
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.plan import SeriesPlan
from mpidl.data.sources.layout.places import SourcePlaces
from mpidl.data.sources.source import Importer, Roles, Source, concatenated, read_values
from mpidl.errors import DataError
from mpidl.importers.common.array_files import PartOptions
from mpidl.importers.common.variables import VariableOptions
from mpidl.importers.formats.netcdf import NetcdfImporter, join_datasets
from mpidl.importers.formats.numpy_arrays import NpzImporter, source_of_archive
from mpidl.importers.opener.file import ResultKind, other_variables_error, require_results
from mpidl.importers.tables.importer import TableImporter
from mpidl.importers.tables.source import TableFile


class OpenedDatasets(NetcdfImporter):
    """Imports xarray Datasets."""

    @classmethod
    def open(cls, paths: Sequence[Path], roles: Roles, options: VariableOptions) -> Source:
        check_same_variables(paths)
        results = [(path, load()) for path in paths for load in require_results(path).loaders]
        owners, datasets = zip(*results, strict=True)
        source = _grouped_by_file(join_datasets(owners, datasets, roles, options), paths)
        places = source.places

        def values(name: str) -> NDArray[np.generic]:
            """Let a scalar coordinate, such as the time of a snapshot, order or group samples."""
            if places and places.times and name in places.coordinates and name in named:
                return places.times(name)[0]
            return read_values(source, name)

        series = roles.plan.series or SeriesPlan()
        named = {*series.order, *series.by}
        return replace(source, values=values)


class OpenedFrames(TableImporter):
    """Imports pandas DataFrames."""

    @classmethod
    def open(
        cls, paths: Sequence[Path], roles: Roles, options: NoOptions, context: Context | None = None
    ) -> Source:
        with together(context, "comparing the columns"):
            check_same_variables(paths)
        return super().open(paths, roles, options, context)

    @classmethod
    def table(
        cls, paths: Sequence[Path], roles: Roles, options: NoOptions, context: Context | None
    ) -> TableFile:
        from mpidl.importers.opener.table import SpooledTable

        with together(context, "comparing the columns"):
            return SpooledTable(paths)


class OpenedArrays(NpzImporter):
    """Imports dicts of arrays, and concatenates them."""

    @classmethod
    def open(cls, paths: Sequence[Path], roles: Roles, options: PartOptions) -> Source:
        check_same_variables(paths)
        results = [(path, load) for path in paths for load in require_results(path).loaders]

        @lru_cache(1)
        def open_result(number: int) -> Source:
            path, load = results[number]
            return source_of_archive(load(), path, roles, options)

        def read(number: int, start: int, stop: int) -> Arrays:
            arrays = open_result(number).read(start, stop)
            return {name: arrays[name].astype(dtype) for name, dtype in dtypes.items()}

        first = open_result(0)
        dtypes = {name: array.dtype for name, array in first.read(0, 0).items()}
        parts = []
        for number, (path, _) in enumerate(results):
            part = open_result(number)
            _check_fields(part, path, first, paths[0])
            dtypes |= {n: np.promote_types(dtypes[n], a.dtype) for n, a in part.read(0, 0).items()}
            parts.append(Source(part.samples, partial(read, number)))
        joined = concatenated(parts)
        blocks = SampleBlocks.of([path for path, _ in results], [part.samples for part in parts])
        source = replace(
            first, samples=joined.samples, read=joined.read, places=SourcePlaces(blocks)
        )
        return _grouped_by_file(source, paths)


OPENED_IMPORTERS: dict[ResultKind, type[Importer]] = {
    "Dataset": OpenedDatasets,
    "DataFrame": OpenedFrames,
    "dict": OpenedArrays,
}


def check_same_variables(paths: Sequence[Path]) -> None:
    """Raise a `DataError` for the first file whose variables differ from the most common ones."""
    files = {path: require_results(path) for path in paths}
    ((usual, _),) = Counter(results.names for results in files.values()).most_common(1)
    reference = next(path for path, results in files.items() if results.names == usual)
    for path, results in files.items():
        if results.names != usual:
            raise other_variables_error(path, results.origin, results.names, usual, str(reference))


def _check_fields(part: Source, path: Path, first: Source, reference: Path) -> None:
    """Check that the samples of a dict can be appended to the samples of the first dict."""

    def describe(source: Source, name: str) -> str:
        array = source.read(0, 0).get(name)
        if array is None:
            return "no value for each sample"
        kind = "numbers" if array.dtype.kind in "biufc" else array.dtype.type.__name__
        names = "".join(f", {key} {value}" for key, value in source.metadata.get(name, {}).items())
        return f"{kind} of shape {array.shape[1:]}{names}"

    for name in {**first.fields, **part.fields}:
        if (actual := describe(part, name)) != (expected := describe(first, name)):
            raise DataError(
                f"in the result of {require_results(path).origin}, a sample of {name!r} has "
                f"{actual}, but {expected} for {reference}",
                file=path,
                column=name,
                remedy="put the samples along the first axis, and crop or pad them to one shape; "
                "for a single sample, give array[None]",
            )


def _grouped_by_file(source: Source, paths: Sequence[Path]) -> Source:
    """Count the rows through all results for a file, as if the function had returned one."""
    assert source.places is not None
    counts = [len(require_results(path).loaders) for path in paths]
    if max(counts) == 1:
        return source
    rows = np.add.reduceat(source.places.blocks.rows.values, np.cumsum([0, *counts[:-1]]))
    blocks = SampleBlocks.of(paths, rows)

    def values(name: str) -> NDArray[np.generic]:
        return blocks.per_sample(range(len(paths))) if name == "file" else read_values(source, name)

    places = replace(source.places, blocks=blocks, has_rows=True)
    return replace(source, places=places, values=source.values and values)
