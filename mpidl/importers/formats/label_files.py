"""Opens inputs whose labels are in other files, unless both are tables; see `tables.paired`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from msgspec import structs

from mpidl.comm.context import together
from mpidl.data.schema.plan import UNTRAINED
from mpidl.data.sources.selection import keeping_first
from mpidl.data.sources.source import ReadRequest, Source, name_files
from mpidl.errors import ConfigError
from mpidl.importers.common.aligning import align_and_pick, find_moved_blocked_axes, report_joined
from mpidl.importers.formats.merging import pair_sources
from mpidl.importers.formats.roles import reject_unknown_names

OpenSide = Callable[[ReadRequest, Sequence[Path]], Source]


def open_with_labels(open_side: OpenSide, request: ReadRequest) -> Source:
    """Open the features and the labels from their own files, and join them. Collective.

    Args:
        open_side: Opens a request, without the options that apply only to the given other files.
    """
    paths = request.paths
    roles = request.roles
    plan = roles.plan
    label_files = roles.label_files
    names = roles.labels or plan.label_columns or tuple(roles.training.labels)
    if not names:
        what = "the name of the label is required, unless all files are tables"
        raise ConfigError(what, option="--label-files", remedy="add --label NAME", agreed=True)
    side = request.with_roles(plan=structs.replace(plan, picks=()), label_files=(), is_side=True)
    inputs = open_side(side.with_roles(labels=()), label_files)
    side = side.with_roles(features=(), labels=tuple(names), known={}, only_labels=True)
    labels = open_side(replace(side, paths=label_files), paths)
    with together(request.context, "pairing the files"):
        paired = pair_sources((paths, inputs), (label_files, labels), roles)
        reject_unknown_names(paired, name_files([*paths, *label_files]))
        paired = report_joined(keeping_first(paired))
        blocked = find_moved_blocked_axes(paired)
    if blocked and not roles.fixed_axes:
        return open_with_labels(open_side, request.with_roles(fixed_axes=blocked))
    with together(request.context, "aligning the files"):
        is_new = roles.training == UNTRAINED
        where = name_files(paths)
        return align_and_pick(paired, plan, where, by_position=roles.by_position, is_new=is_new)
