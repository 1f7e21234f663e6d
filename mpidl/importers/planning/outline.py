"""Outlines an HDF5 file with one entry for repeated groups, and suggests how to index it."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from mpidl.base.files import reading
from mpidl.base.log import route_messages
from mpidl.data.schema.field import plain_name
from mpidl.data.schema.plan import OPEN
from mpidl.data.sources.hdf5_attributes import DAMAGED
from mpidl.data.sources.source import LABEL_NAMES, Roles
from mpidl.data.storage.hdf5 import (
    h5py,
    is_hard_link,
    is_record,
    kind_of,
    open_file,
)
from mpidl.errors import MpidlError
from mpidl.importers.common.array_files import plain_field
from mpidl.importers.common.file_order import natural_key
from mpidl.importers.formats.sample_list import SampleList, is_sample_list
from mpidl.importers.hdf5.discovery import MAX_OBJECTS
from mpidl.importers.planning.grid_label import is_grid_y
from mpidl.importers.planning.in_place import place_samples
from mpidl.importers.planning.planner import SampleChoice, plan_samples

MIN_GROUPS = 3
MIN_ARRAYS = 10  # fewer numbered arrays are more likely variables, as u10 and v10 are
COMPARED = 16  # of the repeated groups
MAX_DEPTH = 16
MAX_TRIED = 2000  # a command for more groups is suggested without trying it
MAX_FEATURES = 6


@dataclass(frozen=True)
class OutlinedArray:
    """An HDF5 dataset, or those that a pattern matches.

    Attributes:
        shapes: The shapes of a few of them.
        is_grid: Whether it is named y like a label, but holds the coordinates of a grid.
    """

    path: str
    count: int
    shapes: list[tuple[int, ...]]
    dtype: str
    members: tuple[str, ...]
    is_grid: bool = False

    @property
    def needs_name(self) -> bool:
        """Return whether it is read only if an option names it."""
        return self.count > 1 or bool(self.members) or "complex" in self.dtype

    def describe(self) -> str:
        sizes = (sorted(set(axis)) for axis in zip(*self.shapes, strict=False))
        shape = ", ".join(f"{s[0]} to {s[-1]}" if s[1:] else str(s[0]) for s in sizes)
        members = f" with the members {', '.join(self.members)}" if self.members else ""
        count = f"{self.count:,} x " if self.count > 1 else ""
        return f"{self.path}: {count}{self.dtype}[{shape}]{members}"


@dataclass
class FileOutline:
    """The arrays of a file.

    Attributes:
        repeats: The paths of the repeated groups and arrays, except the first of each kind.
    """

    arrays: list[OutlinedArray] = field(default_factory=list)
    repeats: set[str] = field(default_factory=set)
    _visited: set[Any] = field(default_factory=set)

    @staticmethod
    def of(path: Path) -> FileOutline:
        outline = FileOutline()
        with reading(path), open_file(path) as file, suppress(*DAMAGED):  # the listing reports it
            outline._add([file["/"]], "", 1)
        outline._visited.clear()
        return outline

    def _add(self, items: Sequence[Any], pattern: str, count: int) -> None:
        """Add some of the `count` objects that a pattern matches."""
        first = items[0]
        items = [item for item in items if type(item) is type(first)]
        if isinstance(first, h5py.Dataset):
            if (
                first.shape
                and not first.is_scale
                and (kind_of(first.id) == "numbers" or is_record(first))
            ):
                members = first.dtype.names or ()
                dtype = "compound" if members else first.dtype.name
                shapes = [item.shape or () for item in items]
                is_grid = is_grid_y(first)
                self.arrays.append(OutlinedArray(pattern, count, shapes, dtype, members, is_grid))
            return
        is_large = (
            len(self.arrays) + len(self._visited) > MAX_OBJECTS or pattern.count("/") > MAX_DEPTH
        )
        if not isinstance(first, h5py.Group) or first.id in self._visited or is_large:
            return
        self._visited.add(first.id)
        for step, names in _find_repeats(first).items():
            children = [first[name] for name in _spread(names)]
            children += [item[step] for item in items[1:] if is_hard_link(item, step)]
            self.repeats.update(f"{first.name}/{name}".strip("/") for name in names[1:])
            self._add(children, f"{pattern}/{step}".lstrip("/"), count * len(names))


def _spread(names: Sequence[str]) -> Sequence[str]:
    return names[:: -(-len(names) // COMPARED)]


def _find_repeats(group: Any) -> dict[str, list[str]]:
    """Return the members of a group by their name, or by a pattern if they are of one kind."""
    usable = (name for name in group if isinstance(name, str) and plain_name(name))
    names = sorted((name for name in usable if is_hard_link(group, name)), key=natural_key)
    if names and _are_alike(group, names):
        return {"*": names}
    numbered: dict[str, list[str]] = {}
    for name in names:
        numbered.setdefault(re.sub(r"\d.*", "*", name), []).append(name)
    members: dict[str, list[str]] = {}
    for pattern, similar in numbered.items():
        members |= {pattern: similar} if _are_alike(group, similar) else {n: [n] for n in similar}
    return members


def _are_alike(group: Any, names: Sequence[str]) -> bool:
    chosen = _spread(names)
    if len(names) < MIN_GROUPS or (len(names) == 3 and all(plain_field(n) != n for n in names)):
        return False  # too few, or the splits
    items = [group[name] for name in chosen]
    if all(isinstance(item, h5py.Group) for item in items):
        members = [set(item) for item in items]
        return 2 * len(set.intersection(*members)) > min(map(len, members))
    if len(names) < MIN_ARRAYS or not all(isinstance(item, h5py.Dataset) for item in items):
        return False
    is_numbered = all(re.search(r"\d", name) for name in chosen)
    return is_numbered and len({(item.ndim, item.id.get_type().get_class()) for item in items}) == 1


def suggest_options(
    paths: Sequence[Path], outline: FileOutline, given: Mapping[str, Any]
) -> list[str] | None:
    """Return the further options with which `mpidl index` reads the files; None if none does.

    Args:
        given: The user's arguments of `open_source`.
    """
    specified = dict(given)
    features = specified.pop("features", ())
    labels = specified.pop("label", ())
    plan = specified.pop("plan", OPEN)
    is_large = len(outline.repeats) * len(paths) > MAX_TRIED
    candidates: list[dict[str, Any]] = [{}]
    if outline.arrays and not (features or "sample_per" in specified):
        named = list(_name_arrays(paths, outline, labels))
        is_plain = not _find_largest(outline).needs_name
        candidates = [{}, *named] if is_plain else [*named, {}]
    for options in candidates:
        per = {"sample_per": "group"} if "--sample-per" in options else {}
        reading_options = specified | per | {"in_place": True}
        choice = SampleChoice(
            options.get("--feature", features),
            labels or options.get("--label", ()),
            plan,
            reading_options,
        )
        with suppress(MpidlError), route_messages(None):
            for source in () if is_large else plan_samples(paths, choice, None).values():
                place_samples(source, plan, is_split=False)
            return [word for flag, values in options.items() for v in values for word in (flag, v)]
    return None


def _find_largest(outline: FileOutline) -> OutlinedArray:
    return max(outline.arrays, key=lambda array: array.count * math.prod(array.shapes[0]))


def _name_arrays(
    paths: Sequence[Path], outline: FileOutline, labels: Sequence[str]
) -> Iterator[dict[str, list[str]]]:
    """Yield options that name the largest array with those of its length, and then alone."""
    main = _find_largest(outline)
    lengths = [shape[:1] for shape in main.shapes]
    beside = [array for array in outline.arrays if array.count == main.count]
    peers = [array for array in beside if [shape[:1] for shape in array.shapes] == lengths]
    wide = [array.path for array in peers if len(array.shapes[0]) > 1 or array is main]
    members = [f"{a.path}/{name}" for a in peers if len(a.shapes[0]) == 1 for name in a.members]
    others = (array.path for array in peers if array is not main and not array.is_grid)
    guessed = [path for path in others if path.rpartition("/")[2].lower() in LABEL_NAMES]
    guessed += [path for path in members if "label" in path.lower()]
    options = {"--label": guessed[:1]} if guessed and not labels else {}
    taken = {*labels, *options.get("--label", ())}
    features = [path for path in wide if taken.isdisjoint((path, path.rpartition("/")[2]))]
    if template := _find_template(paths, outline, main.path):
        yield {"--feature": [template]}
    elif main.count > 1 and len(wide) == 1 and (len(set(lengths)) == 1 or main.path.endswith("*")):
        yield {"--feature": [main.path], "--sample-per": ["group"]}
    yield {"--feature": features[:MAX_FEATURES]} | options
    yield {"--feature": [main.path]}


def _find_template(paths: Sequence[Path], outline: FileOutline, pattern: str) -> str:
    """Return the pattern with a column of the table that names its groups, or ""."""
    tables = [path for path in paths if is_sample_list(path)]
    if not tables or pattern.count("*") != 1:
        return ""
    table = SampleList(tables[:1], Roles())
    before, after = re.split(r"[^/]*\*", pattern)
    for name in table.names:
        if any(before + cell in outline.repeats for cell in table.strings(name)[:COMPARED]):
            return f"{before}{{{name}}}{after}"
    return ""
