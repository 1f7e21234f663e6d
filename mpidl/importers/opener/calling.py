"""Divides files among the ranks, calls the function once for each, and spools its results."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from mpidl.base.environment import WATCHDOG
from mpidl.base.files import sharedfs
from mpidl.base.log import logger
from mpidl.base.usercode.code import explain
from mpidl.comm import phases
from mpidl.comm.context import Context, together
from mpidl.data.schema.manifest import holds_dataset
from mpidl.data.sources.source import gather_ranks, require_existing
from mpidl.data.storage.stalls import StallReporter
from mpidl.errors import DataError
from mpidl.importers.common.encrypted import refuse_sealed
from mpidl.importers.opener.conversion import (
    convert_array,
    convert_dataset,
    convert_frame,
    find_result_kind,
)
from mpidl.importers.opener.file import FileResults, ResultKind, other_variables_error, with_results
from mpidl.importers.opener.function import Opener
from mpidl.importers.opener.spool import ArraySpool, SpooledArray, open_spool
from mpidl.storage import SealFor, choose_protection, current_operation, refuse_plain

MAX_EXAMINED = 1000  # files of an input folder that are tested for encryption
_FAILED = "failed"  # a file in the spool, which makes the other ranks skip their remaining files
_END = object()
_IF_SLOW = f"check the function and that file; if it takes this long, raise {WATCHDOG.name}"


class OpeningStoppedError(Exception):
    """A stop signal has arrived before the function has read all files."""


class _SpooledFile(msgspec.Struct, array_like=True):
    """The results for one file: the arrays of each dict, or one header or table for each result."""

    kind: ResultKind
    names: frozenset[str]
    results: list[list[SpooledArray]]
    warnings: list[str]


@contextmanager
def opening_files(
    paths: Sequence[Path],
    opener: Opener,
    context: Context | None = None,
    out: Path | None = None,
    seal_for: SealFor = (),
    progress: Callable[[int], None] = lambda files: None,
    should_stop: Callable[[], bool] = lambda: False,
) -> Iterator[list[Path]]:
    """Yield an `OpenedFile` for each path, which is valid in the `with` block. Collective.

    Args:
        out: The command's output; see `open_spool`.
        seal_for: The output's recipients. If it is encrypted, the spool is encrypted too.
        progress: Called with 1 after each of this rank's files.
        should_stop: Queried after each result.

    Raises:
        OpeningStoppedError: On all ranks, if `should_stop` has made one of them skip a result.
        DataError: An input is missing or encrypted, or the function fails for it.
    """
    rank, size = (context.rank, context.size) if context else (0, 1)
    paths = [opener.locate(path) for path in paths]
    distinct = list(dict.fromkeys(paths))
    with together(context, "checking the files"):
        current_operation().authorize_data(*(filter(Path.exists, distinct) if rank == 0 else ()))
        for path in distinct[rank::size]:
            _check_input(path)
    with open_spool(out, context, encrypts=bool(choose_protection(seal_for, context))) as spool:
        with together(context, f"calling {opener.plan.name}"):
            local = _spool_files(distinct[rank::size], opener, spool, progress, should_stop)
        if any(gather_ranks(context, local is None, bool)):
            raise OpeningStoppedError
        by_rank = gather_ranks(context, local, list[_SpooledFile])
        opened = {}
        with together(context, "comparing the results"):
            sharedfs.refresh(spool.folder / _FAILED)  # shows the files of other nodes
            warnings = (text for files in by_rank for file in files for text in file.warnings)
            for text in dict.fromkeys(warnings) if rank == 0 else ():
                logger.warning(f"in the result of {opener.plan.name}, {text}")
            for number, path in enumerate(distinct):
                file = by_rank[number % size][number // size]
                _check_kind(path, opener.describe(), file.kind, by_rank[0][0].kind)
                loaders = [partial(_load, file.kind, arrays, spool) for arrays in file.results]
                results = FileResults(
                    file.kind, file.names, loaders, opener.describe(), opener.plan
                )
                opened[path] = with_results(path, results)
        yield [opened[path] for path in paths]


def _check_input(path: Path) -> None:
    require_existing(path)
    if holds_dataset(path):
        what = "is a sharded dataset, which cannot be combined with files that a function reads"
        raise DataError(what, file=path, option="--open", remedy="shard the files separately")
    files = islice(path.rglob("*"), MAX_EXAMINED) if path.is_dir() else [path]
    refuse_sealed(filter(Path.is_file, files), "the function of --open cannot read it", "--open")
    refuse_plain(path)


def _spool_files(
    paths: Sequence[Path],
    opener: Opener,
    spool: ArraySpool,
    progress: Callable[[int], None],
    should_stop: Callable[[], bool],
) -> list[_SpooledFile] | None:
    """Return the results for this rank's files, or None after a request to stop."""
    files = []
    with closing(StallReporter(spool.rank, _IF_SLOW)) as stalls:
        for path in paths:
            if should_stop():
                return None
            if (spool.folder / _FAILED).exists():
                break
            try:
                # Generators and lazy arrays still need the function's working directory.
                with (
                    stalls.watch(f"in {opener.plan.name} for {path}"),
                    opener.entering_folder(path) as argument,
                ):
                    files.append(_spool_file(path, argument, opener, spool, should_stop))
            except OpeningStoppedError:
                return None
            except Exception:
                with suppress(OSError):
                    (spool.folder / _FAILED).touch()
                raise
            progress(1)
    return files


def _spool_file(
    path: Path, argument: Path, opener: Opener, spool: ArraySpool, should_stop: Callable[[], bool]
) -> _SpooledFile:
    with _reporting_errors(path, opener):
        returned = opener(argument)
    if not isinstance(returned, Iterator):
        return _spool_result(
            returned, path, opener.describe(), spool, not opener.plan.checks_attributes
        )
    file = None
    while True:
        with _reporting_errors(path, opener):
            value = next(returned, _END)
        if value is _END:
            break
        if should_stop():
            raise OpeningStoppedError
        frame = getattr(returned, "gi_frame", None)
        is_in_function = frame and frame.f_code is getattr(opener.function, "__code__", None)
        origin = opener.describe(frame.f_lineno if frame and is_in_function else None)
        part = _spool_result(value, path, origin, spool, not opener.plan.checks_attributes)
        del value  # before the function computes the next result
        if file is None:
            file = part
            continue
        _check_kind(path, origin, part.kind, file.kind)
        if part.names != file.names:
            raise other_variables_error(path, origin, part.names, file.names, "its first result")
        file.results += part.results
        file.warnings = list(dict.fromkeys(file.warnings + part.warnings))
    if file is None:
        what = f"{opener.describe()} has yielded no result"
        raise DataError(what, file=path, option="--open", remedy="correct it, or omit this file")
    return file


@contextmanager
def _reporting_errors(path: Path, opener: Opener) -> Iterator[None]:
    try:
        yield
    except (Exception, SystemExit) as error:
        remedy = "correct the function, or omit this file; --open none reads files without it"
        if path.is_dir():
            remedy = f"correct the function; to call it for each file of the folder, give {path}/*"
        what = f"{opener.plan.name} has raised {explain(error)}"
        raise DataError(what, file=path, option="--open", remedy=remedy) from error


def _check_kind(path: Path, origin: str, kind: ResultKind, expected: ResultKind) -> None:
    if kind != expected:
        what = f"the result of {origin} is a {kind}, but its first result is a {expected}"
        raise DataError(what, file=path, option="--open", remedy="give one type of result")


def _spool_result(
    value: Any, path: Path, origin: str, spool: ArraySpool, trusts: bool
) -> _SpooledFile:
    kind = find_result_kind(value)
    if kind is None:
        raise DataError(
            f"{origin} must give an xarray.Dataset, a pandas.DataFrame or a dict of arrays, "
            f"got {'None' if value is None else type(value).__name__}",
            file=path,
            option="--open",
            remedy='name the arrays, as in return {"x": x, "y": y} or array.to_dataset(name="u"); '
            "for several results, use yield",
        )
    warnings: list[str] = []
    try:
        converted = _convert(kind, value, warnings.append, trusts)
    except DataError as error:
        what = f"the result of {origin} {error.what}"
        raise DataError(what, file=path, column=error.column, remedy=error.remedy) from None
    except Exception as error:  # lazy arrays run their library's code only now
        raise DataError(
            f"the result of {origin} cannot be read: {explain(error)}",
            file=path,
            option="--open",
            remedy="give arrays of numbers or strings, and read them before their file is closed",
        ) from error
    if kind == "Dataset":
        from mpidl.importers.opener.spooled_dataset import spool_dataset

        names = list(converted)
        arrays = [spool_dataset(converted, spool)]
    elif kind == "DataFrame":
        import pyarrow as arrow

        sink = arrow.BufferOutputStream()
        with arrow.ipc.new_stream(sink, converted.schema) as stream:
            stream.write_table(converted)
        names = converted.column_names
        arrays = [spool.write("", np.frombuffer(sink.getvalue(), np.uint8))]
    else:
        names = list(converted)
        arrays = [spool.write(name, array) for name, array in converted.items()]
    if not names:
        what = f"the result of {origin} has no variables"
        raise DataError(what, file=path, option="--open", remedy="correct it, or omit this file")
    phases.note_progress()
    return _SpooledFile(kind, frozenset(names), [arrays], warnings)


def _convert(kind: ResultKind, value: Any, warn: Callable[[str], None], trusts: bool) -> Any:
    if kind == "Dataset":
        return convert_dataset(value, warn, trusts=trusts)
    if kind == "DataFrame":
        from mpidl.importers.tables.stored import decode_pandas_categories

        return decode_pandas_categories(convert_frame(value))
    return {str(name): convert_array(array, str(name)) for name, array in value.items()}


def _load(kind: ResultKind, arrays: Sequence[SpooledArray], spool: ArraySpool) -> Any:
    if kind == "Dataset":
        from mpidl.importers.opener.spooled_dataset import load_spooled_dataset

        return load_spooled_dataset(arrays[0], spool)
    if kind == "DataFrame":
        import pyarrow as arrow

        return arrow.ipc.open_stream(arrow.py_buffer(spool.read(arrays[0]))).read_all()
    return {array.name: spool.read(array) for array in arrays}
