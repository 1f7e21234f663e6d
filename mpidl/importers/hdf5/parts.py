"""Finds the HDF5 datasets that --feature and --label mean in a file with several splits."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from mpidl.data.sources.source import Roles
from mpidl.errors import DataError
from mpidl.importers.common.array_files import PARTS, choose_part, plain_field, split_of
from mpidl.importers.hdf5.discovery import FileListing, field_names, match_paths


class NamedPart(NamedTuple):
    """The named features and labels within one split.

    Attributes:
        roles: The roles, with the HDF5 paths of that split.
        fields: The field name of each of these paths, which is the same for all splits.
        parts: Names of the splits in the file.
        others: HDF5 datasets of the other splits.
    """

    roles: Roles
    fields: dict[str, str]
    parts: tuple[str, ...] = ()
    others: frozenset[str] = frozenset()
    notes: tuple[str, ...] = ()


def select_named_part(first: FileListing, roles: Roles, part: str | None) -> NamedPart:
    """Apply --part to names such as x, and to a model's stored names such as x_train or train/x.

    Raises:
        DataError: The split lacks a named array, or --part is required or cannot apply.
    """
    if not roles.features:
        return NamedPart(roles, {})
    path = first.path
    stored = first.paths
    by_name = {
        name: splits
        for name in (*roles.features, *roles.labels)
        if (splits := _find_in_splits(name.strip("/"), stored))
    }
    parts = tuple(split for split in PARTS if any(split in splits for splits in by_name.values()))
    is_mixed = len(set(map(split_of, by_name)) - {""}) > 1  # such as the temperatures Te and Tr
    is_exact = all(len(match_paths(name, stored)) == 1 for name in by_name)
    is_stored = roles.plan.files is not None and roles.plan.files.features == roles.features
    if len(parts) < 2 or is_mixed or (is_exact and not is_stored):
        if part and {split_of(name) for name in by_name} != {split_of(part)}:
            what = f"the named arrays do not belong to a part {part!r}"
            remedy = "name the arrays without their part, as in --feature x, or omit --part"
            raise DataError(what, file=path, option="--part", remedy=remedy)
        return NamedPart(roles, {})
    # Stored names such as train/x must not select the training split of a new file.
    part, note = choose_part(parts, part, roles.features if is_exact else roles.known, str(path))
    paths = {}
    for name, splits in by_name.items():
        members = splits.get(part, [])
        members = match_paths(name, members) or members
        if len(members) != 1:
            raise DataError(
                f"the part {part!r} must have one array for {name!r}, but has {len(members)}",
                file=path,
                option="--part",
                remedy="omit --part, and give the full paths to --feature and --label",
            )
        paths[name] = members[0]
    features = tuple(paths.get(name, name) for name in roles.features)
    labels = tuple(paths.get(name, name) for name in roles.labels)
    fields = field_names([name.strip("/") for name in paths])
    return NamedPart(
        replace(roles, features=features, labels=labels),
        dict(zip(paths.values(), fields, strict=True)),
        parts,
        frozenset(name for name in stored if split_of(name) not in ("", part)),
        (note,) if note else (),
    )


def _find_in_splits(name: str, stored: Sequence[str]) -> dict[str, list[str]]:
    """Return the HDF5 paths that correspond to a name, by split; {} if it belongs to no split."""
    matches = match_paths(name, stored)
    is_absent = not matches and split_of(name)
    if is_absent or not all(map(split_of, matches)):
        return {}
    fields = {plain_field(match) for match in matches} or {name}
    if len(fields) > 1:  # the importer reports the ambiguity
        return {}
    splits: dict[str, list[str]] = {}
    for path in stored:
        if (split := split_of(path)) and plain_field(path) in fields:
            splits.setdefault(split, []).append(path)
    return splits
