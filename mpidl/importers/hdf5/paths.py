"""Finds the HDF5 datasets that a name selects: a path, a pattern with *, or a path from a table."""

from __future__ import annotations

import re
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path, PurePath
from typing import Any, NamedTuple

import numpy as np

from mpidl.base.files import reading
from mpidl.data.schema.field import plain_name
from mpidl.data.sources.source import name_files
from mpidl.data.storage.arrays.array_header import ArrayHeader, describe_array
from mpidl.data.storage.hdf5 import (
    follow_hard_links,
    h5py,
    is_hard_link,
    is_record,
    kind_of,
    open_file,
)
from mpidl.data.storage.shard_checks import Stamp
from mpidl.errors import DataError, nearest
from mpidl.importers.common.file_order import natural_key
from mpidl.importers.formats.sample_list import SampleList
from mpidl.importers.hdf5.discovery import list_file, match_paths

SUFFIXES = (".h5", ".hdf5", ".hdf")
NETCDF_SUFFIXES = (".nc", ".nc4")  # of a folder that has none of the others
MAX_OPEN = 8  # files at a time
COLUMN = re.compile(r"\{([^{}]+)\}")
_TEMPLATE = re.compile(r"(?:\{([^{}]+)\}:)?(.*?)(?:\[\{([^{}]+)\}\])?", re.DOTALL)


class ArrayMatch(NamedTuple):
    """The place of one HDF5 dataset of a field.

    Attributes:
        group: The part of its path that varies.
        key: What the wildcards matched.
        row: The only row to read; None for all.
    """

    file: int
    group: str = ""
    key: str = ""
    row: int | None = None


class ArrayMatches(NamedTuple):
    """All HDF5 datasets of a field, and the end of their paths, which may name a member."""

    matches: list[ArrayMatch]
    suffix: str


class Hdf5Files:
    """Looks up paths in some files, without following links. Not thread-safe.

    Attributes:
        located: By the number of a file, its stamp and the arrays that `remember` has located.
    """

    def __init__(self, paths: Sequence[str]) -> None:
        self.paths = paths
        self.located: dict[int, tuple[Stamp, dict[str, ArrayHeader]]] = {}
        self._open: OrderedDict[int, Any] = OrderedDict()

    def file(self, number: int) -> Any:
        if number not in self._open:
            if len(self._open) == MAX_OPEN:
                self._open.popitem(last=False)  # h5py closes it with its last object
            if number not in self.located:
                with reading(self.paths[number]):
                    self.located[number] = Stamp.of(Path(self.paths[number])), {}
            self._open[number] = open_file(self.paths[number])
        return self._open[number]

    def remember(self, number: int, path: str, dataset: Any) -> None:
        """Keep the address of a trusted, contiguous array, so that reading it needs no HDF5."""
        if dataset.shape and dataset.chunks is None and kind_of(dataset.id) == "numbers":
            # Only the index of a chunked array is read from the file.
            header = describe_array(dataset, lambda offset, size: np.empty(0, np.uint8))
            self.located[number][1][path] = header

    def close(self) -> None:
        while self._open:
            self._open.popitem()[1].close()

    def split(self, number: int, path: str) -> tuple[str, str] | None:
        """Return the path of an HDF5 dataset and the member that follows it; None if it is absent.

        Raises:
            DataError: The path leads through a link.
        """
        steps = path.strip("/").split("/")
        item = self.file(number)
        with reading(self.paths[number]):
            for depth, step in enumerate(steps, 1):
                if not plain_name(step) or not item.id.links.exists(step.encode()):
                    return None
                if not is_hard_link(item, step):
                    follow_hard_links(self.file(number), path, self.paths[number])  # raises
                item = item[step]
                if isinstance(item, h5py.Dataset):
                    return "/".join(steps[:depth]), "/".join(steps[depth:])
                if not isinstance(item, h5py.Group):
                    break
        return None

    def is_pattern(self, name: str) -> bool:
        return "*" in name and self.split(0, name) is None

    def find(self, name: str, table: SampleList | None) -> ArrayMatches:
        """Return the HDF5 datasets that `name` selects, in the order of their samples.

        Raises:
            DataError: There is none, or a row of the table leads nowhere.
        """
        if table is not None and COLUMN.search(name):
            return self._find_listed(name, table)
        if self.is_pattern(name):
            return self._find_pattern(name)
        path = name.strip("/")
        numbers = range(len(self.paths))
        known: list[str] = []
        if not any(self.split(number, path) for number in numbers):
            with suppress(DataError):
                known = list_file(Path(self.paths[0])).paths
            path = fitting[0] if len(fitting := match_paths(path, known)) == 1 else path
        if matches := [ArrayMatch(number) for number in numbers if self.split(number, path)]:
            return ArrayMatches(matches, path)
        choices = [*(table.names if table else ()), *known[:20]]
        remedy = nearest(name, choices) if choices else "list the datasets with 'mpidl look'"
        if COLUMN.search(name):
            remedy = "name the table with this column after the HDF5 files"
        what = f"has no {'column or ' if table else ''}dataset {name!r}"
        raise DataError(what, file=name_files(self.paths), column=name, remedy=remedy)

    def _find_pattern(self, name: str) -> ArrayMatches:
        steps, suffix = _split_varying(name, lambda step: "*" in step)
        matches = []
        for number, path in enumerate(self.paths):
            with reading(path):
                pairs = list(_expand(self.file(number), steps, path, needs_members=bool(suffix)))
            # Another file may hold this field, as with inputs and labels in separate files.
            if any(self.split(number, f"{group}/{suffix}") for group, _ in pairs):
                matches += [ArrayMatch(number, *pair) for pair in pairs]
        if not matches:
            remedy = "list the groups with 'mpidl look'"
            what = f"has no dataset that matches {name!r}"
            raise DataError(what, file=name_files(self.paths), column=name, remedy=remedy)
        return ArrayMatches(matches, suffix)

    def _find_listed(self, name: str, table: SampleList) -> ArrayMatches:
        parsed = _TEMPLATE.fullmatch(name)
        assert parsed is not None
        file_column, template, row_column = parsed.groups()
        steps, suffix = _split_varying(template, lambda step: bool(COLUMN.search(step)))
        pieces = COLUMN.split("/".join(steps))
        cells = [table.strings(p) if n % 2 else [p] * len(table) for n, p in enumerate(pieces)]
        groups = ["".join(row).strip("/") for row in zip(*cells, strict=True)]
        rows = table.indices(row_column) if row_column else [None] * len(table)
        if file_column:
            files = self._find_files(table, file_column)
        elif len(self.paths) == 1:
            files = [0] * len(table)
        else:
            files = self._search_files(table, [f"{group}/{suffix}".strip("/") for group in groups])
        columns = zip(files, groups, rows, strict=True)
        return ArrayMatches(
            [ArrayMatch(file, group, "", row) for file, group, row in columns], suffix
        )

    def _find_files(self, table: SampleList, column: str) -> list[int]:
        """Match each cell with the end of a given file's path. No other file is ever opened."""
        endings: dict[tuple[str, ...], list[int]] = {}
        for number, path in enumerate(self.paths):
            parts = Path(path).absolute().parts
            for start in range(len(parts)):
                endings.setdefault(parts[start:], []).append(number)
        files = []
        for row, cell in enumerate(table.strings(column)):
            if len(fitting := endings.get(PurePath(cell).parts, [])) != 1:
                what = f"names {cell!r}, which matches {len(fitting)} of the given files"
                raise table.error(row, what, "give that file once, or remove the row")
            files.append(fitting[0])
        return files

    def _search_files(self, table: SampleList, paths: Sequence[str]) -> list[int]:
        """Return the only file that has each path. With a table per file, its own file counts."""
        holders: dict[str, list[int]] = {path: [] for path in paths}
        for number in range(len(self.paths)):
            for path, numbers in holders.items():
                if self.split(number, path):
                    numbers.append(number)
        is_paired = len(table.paths) == len(self.paths)
        files = []
        for row, path in enumerate(paths):
            fitting = holders[path]
            if is_paired and table.file_of(row) in fitting:
                fitting = [table.file_of(row)]
            if len(fitting) != 1:
                what = f"names {path!r}, which is in {len(fitting)} of the given files"
                remedy = "correct the row, or take the file from a column: '{COLUMN}:PATH'"
                raise table.error(row, what, remedy)
            files.append(fitting[0])
        return files

    def needs_slices(self, name: str) -> bool:
        """Return whether a name is a pattern, a compound or complex array, or a member."""
        if self.is_pattern(name):
            steps = name.strip("/").split("/")
            return len(steps) > 1 or any(_expand(self.file(0), steps, self.paths[0]))
        for number in range(len(self.paths)) if "/" in name else {0, len(self.paths) - 1}:
            if place := self.split(number, name):
                dataset = self.file(number)[place[0]]
                return is_record(dataset) and name not in (dataset.dtype.names or ())
        return "/" in name and COLUMN.search(name) is not None


def list_hdf5_files(paths: Sequence[Path]) -> list[str]:
    """Return the files, with each folder replaced by its HDF5 files in natural order."""
    files = []
    for path in paths:
        if not path.is_dir():
            files.append(str(path))
            continue
        with reading(path):
            entries = list(path.iterdir())
        names = [str(file) for file in entries if file.suffix.lower() in SUFFIXES]
        names = names or [str(file) for file in entries if file.suffix.lower() in NETCDF_SUFFIXES]
        if not names:
            remedy = f"name the files, or a folder with files {', '.join(SUFFIXES)}"
            raise DataError("holds no HDF5 files", file=path, remedy=remedy)
        files += sorted(names, key=natural_key)
    return files


def _split_varying(path: str, varies: Callable[[str], bool]) -> tuple[list[str], str]:
    """Return the steps of a path up to the last that varies, and the rest."""
    steps = path.strip("/").split("/")
    count = max((n for n, step in enumerate(steps, 1) if varies(step)), default=0)
    return steps[:count], "/".join(steps[count:])


def _expand(
    group: Any, steps: Sequence[str], file: str, *, needs_members: bool = False
) -> Iterator[tuple[str, str]]:
    """Yield the paths that match a pattern in natural order, each with the text of its wildcards.

    Args:
        needs_members: Skip plain arrays, since the path continues.
    """
    pattern = re.compile("(.*)".join(map(re.escape, steps[0].split("*"))), re.DOTALL)
    names = [name for name in group if isinstance(name, str) and pattern.fullmatch(name)]
    for name in sorted(filter(plain_name, names), key=natural_key):
        key = "/".join(next(pattern.finditer(name)).groups())
        if not is_hard_link(group, name):
            follow_hard_links(group.file, f"{group.name}/{name}", file)  # raises
        if len(steps) > 1:
            if isinstance(item := group[name], h5py.Group):
                inner = _expand(item, steps[1:], file, needs_members=needs_members)
                yield from ((f"{name}/{path}", f"{key}/{rest}".strip("/")) for path, rest in inner)
        elif not needs_members or _has_members(group, name):
            yield name, key


def _has_members(group: Any, name: str) -> bool:
    kind = h5py.h5g.get_objinfo(group.id, name.encode()).type
    return kind == h5py.h5g.GROUP or (kind == h5py.h5g.DATASET and is_record(group[name]))
