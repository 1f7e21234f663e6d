"""Opens inputs whose labels are in other files, unless both are tables; see `tables.paired`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from msgspec import structs

from mpidl.comm.context import together
from mpidl.data.schema.plan import OPEN
from mpidl.data.sources.selection import keeping_first
from mpidl.data.sources.source import Source, name_files
from mpidl.errors import ConfigError
from mpidl.importers.common.aligning import align_and_pick, find_moved_blocked_axes, report_joined
from mpidl.importers.formats.merging import pair_sources
from mpidl.importers.formats.roles import reject_unknown_names

Options = Mapping[str, Any]  # arguments of `open_source`
OpenSide = Callable[[Sequence[Path], Sequence[Path], Options], Source]


def open_with_labels(
    open_side: OpenSide, paths: Sequence[Path], label_files: Sequence[Path], given: Options
) -> Source:
    """Open the features and the labels from their own files, and join them. Collective.

    Args:
        open_side: Opens the first files, without the options that apply only to the second.
    """
    plan, context = given.get("plan", OPEN), given.get("context")
    training = given.get("training")
    names = given.get("label") or plan.label_columns or (training and tuple(training.labels))
    if not names:
        what = "the name of the label is required, unless all files are tables"
        raise ConfigError(what, option="--label-files", remedy="add --label NAME", agreed=True)
    options = {**given, "plan": structs.replace(plan, picks=()), "is_side": True}
    inputs = open_side(paths, label_files, options | {"label": ()})
    options.pop("known", None)
    options |= {"features": (), "label": names, "only_labels": True}
    labels = open_side(label_files, paths, options)
    by_position = bool(given.get("by_position"))
    with together(context, "pairing the files"):
        paired = pair_sources(
            (paths, inputs),
            (label_files, labels),
            by_position=by_position,
            skips_unmatched=bool(given.get("skips_unmatched")),
        )
        reject_unknown_names(paired, name_files([*paths, *label_files]))
        paired = report_joined(keeping_first(paired))
        blocked = find_moved_blocked_axes(paired)
    if blocked and "fixed_axes" not in given:
        return open_with_labels(open_side, paths, label_files, {**given, "fixed_axes": blocked})
    with together(context, "aligning the files"):
        where = name_files(paths)
        return align_and_pick(paired, plan, where, by_position=by_position, is_new=not training)
