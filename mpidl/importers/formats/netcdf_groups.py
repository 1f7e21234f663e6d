"""Selects variables in the groups of a NetCDF-4 file, and merges them into one xarray dataset."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from msgspec import structs

from mpidl.base.messages import list_names
from mpidl.data.sources.questions import or_opener
from mpidl.data.sources.source import Roles
from mpidl.errors import DataError
from mpidl.importers.common.variables import VariableOptions
from mpidl.importers.formats.roles import note_absent_drops


class GroupChoice(NamedTuple):
    """The variables to read from the groups of a file.

    Attributes:
        names: Path of each variable -> its field name.
        roles: The user's roles, with field names instead of paths.
        options: The user's options, with field names instead of paths.
    """

    names: dict[str, str]
    roles: Roles
    options: VariableOptions
    notes: tuple[str, ...] = ()


def choose_in_groups(
    paths: Sequence[str], root: Any, roles: Roles, options: VariableOptions, file: Path
) -> GroupChoice:
    """Choose the variables to read from the groups of a NetCDF-4 file.

    These are the variables that the user names. By default, all variables in groups are chosen if
    the root group has no data.

    Args:
        paths: The paths of all variables in groups, such as "PRODUCT/u".
        root: The root group as an xarray dataset.

    Raises:
        DataError: A name fits variables of several groups.
    """
    absent = note_absent_drops(
        roles, lambda name: name in root.variables or _match(name, paths, root)
    )
    dropped = [name.strip("/") for name, plan in roles.plan.arrays.items() if plan.kind == "drop"]
    gone = {path for name in dropped for path in _match(name, paths, root)}
    paths = [path for path in paths if path not in gone]
    if not paths:
        return GroupChoice({}, roles, options, tuple(absent))
    listed = [name.strip() for name in (options.variables or "").split(",") if name.strip()]
    named = [*listed, *roles.features, *roles.labels]
    trained = [] if listed or roles.features else list(roles.known)
    matches = {name: _match(name, paths, root) for name in (*named, *trained)}
    if listed:  # a bare name refers to the listed variables, if one of them has it
        scope = [path for name in listed for path in matches[name]]
        matches = {name: _match(name, scope, root) or each for name, each in matches.items()}
    for name, each in matches.items():
        if len(each) > 1 and not all(path.startswith(f"{name.strip('/')}/") for path in each):
            raise _ambiguous(each, file)
    chosen = [path for each in matches.values() for path in each]
    # A model's labels are optional, and come from the groups of its features.
    groups = {path.rpartition("/")[0] for path in chosen}
    nearby = [path for path in paths if path.rpartition("/")[0] in groups]
    for name in () if roles.labels else roles.training.labels:
        candidates = _match(name, nearby, root) or _match(name, paths, root)
        chosen += candidates if len(candidates) == 1 else []
    is_default = not (listed or roles.features or roles.known)
    if is_default and not any(variable.dims for variable in root.data_vars.values()):
        chosen = list(paths)
        if twice := [name for name, n in Counter(map(_base, chosen)).items() if n > 1]:
            raise _ambiguous([path for path in chosen if _base(path) == twice[0]], file)
    names = _field_names(list(dict.fromkeys(chosen)), root, roles)

    def renamed(given: Sequence[str]) -> tuple[str, ...]:
        fields = ([names[path] for path in matches[name]] or [name.lstrip("/")] for name in given)
        return tuple(field for each in fields for field in each)

    skipped = [path for path in paths if path not in names] if is_default else []
    note = f"skipped variables in groups: {list_names(skipped)} (--feature GROUP/NAME reads one)"
    return GroupChoice(
        names,
        replace(roles, features=renamed(roles.features), labels=renamed(roles.labels)),
        structs.replace(options, variables=",".join(renamed(listed)) or None),
        (note, *absent) if skipped else tuple(absent),
    )


def _base(path: str) -> str:
    return path.rpartition("/")[2]


def _match(name: str, paths: Sequence[str], root: Any) -> list[str]:
    """Return the variable paths that `name` selects. It may be "g/u", "g.u", "u" or a group "g"."""
    name = name.strip("/")
    if name in root.variables:
        return []
    exact = [path for path in paths if name in (path, path.replace("/", "."))]
    bare = [path for path in paths if _base(path) == name]
    return exact or bare or [path for path in paths if path.startswith(f"{name}/")]


def _field_names(paths: Sequence[str], root: Any, roles: Roles) -> dict[str, str]:
    """Name each field after its variable, or after its dotted path if that name is not unique."""
    counts = Counter([*map(_base, paths), *root.variables])
    trained = {*roles.known, *roles.training.labels}
    dotted = {path: path.replace("/", ".") for path in paths}
    return {
        path: name if counts[_base(path)] > 1 or name in trained else _base(path)
        for path, name in dotted.items()
    }


def _ambiguous(paths: Sequence[str], file: Path) -> DataError:
    return DataError(
        f"several groups have a variable {_base(paths[0])!r}: {list_names(paths)}",
        file=file,
        column=_base(paths[0]),
        option="--variables",
        remedy=or_opener(
            f"choose a group with --variables {paths[0].rpartition('/')[0]}, or name variables "
            f"by their paths, as in --feature {paths[0]}",
            "rename the variables",
        ),
    )


def merge_groups(root: Any, names: Mapping[str, str], open_group: Callable[[str], Any]) -> Any:
    """Return the root xarray dataset with the variables `names` of other groups added to it.

    Their coordinates are added too. If two groups have different dimensions of the same name, the
    later one is renamed to "GROUP.NAME". Variables that the file lacks are skipped; the caller
    reports them.
    """
    merged, opened = root, cache(open_group)
    for group in dict.fromkeys(path.rpartition("/")[0] for path in names):
        dataset = opened(group)
        inside = {_base(p): name for p, name in names.items() if p == f"{group}/{_base(p)}"}
        inside = {old: new for old, new in inside.items() if old in dataset.data_vars}
        part = dataset[list(inside)].rename_vars(inside)
        parent = group
        while parent := parent.rpartition("/")[0]:  # a group inherits the coordinates of dimensions
            inherited = opened(parent).coords
            lacking = [dim for dim in part.dims if dim in inherited and dim not in part.coords]
            fitting = [dim for dim in lacking if inherited[dim].size == part.sizes[dim]]
            part = part.assign_coords({dim: inherited[dim].variable for dim in fitting})
        prefix = group.replace("/", ".")
        clashing = [dim for dim in part.dims if _differs(dim, part, merged)]
        part = part.rename({dim: f"{prefix}.{dim}" for dim in clashing})
        # Scalars hold grid mappings, which are compared between files.
        scalars = {n: v for n, v in dataset.variables.items() if not v.dims and n not in inside}
        coordinates = scalars | {name: part.variables[name] for name in part.coords}
        merged = merged.assign_coords(
            {name: value for name, value in coordinates.items() if name not in merged.variables}
        ).assign({name: part.variables[name] for name in part.data_vars})
    return merged


def _differs(dim: str, part: Any, merged: Any) -> bool:
    if dim not in merged.dims:
        return False
    if dim in part.coords and dim in merged.coords:
        ours, theirs = part.variables[dim], merged.variables[dim]
        return not ours.equals(theirs) or ours.attrs.get("units") != theirs.attrs.get("units")
    return bool(part.sizes[dim] != merged.sizes[dim])
