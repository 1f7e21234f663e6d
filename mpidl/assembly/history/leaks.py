"""Finds data leakage: copies of training samples, and a column that gives the label away."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.assembly.history.copies import HASHES, LEAST, take_fingerprints
from mpidl.data.admission import manifest_digest
from mpidl.data.schema.field import Field
from mpidl.data.schema.manifest import Manifest, load_manifest
from mpidl.data.schema.plan import OPEN, ReadingPlan
from mpidl.data.schema.ranges import spread_ranges
from mpidl.data.storage.reader import SurveyReader
from mpidl.errors import MpidlError

SAMPLES = 2000  # samples inspected for target leakage
PIECES = 20  # contiguous ranges from which those samples are read
COLUMNS = 4096  # wider features are not treated as tabular
FEWEST = 50  # samples below which a feature may fit the label by chance
KNOWN, KNOWN_CLASS = 0.98, 0.95  # shares above which a feature counts as a leak
SEPARATED = 0.995  # the same for classes and a continuous feature
TELLING = 0.8


class Leak(NamedTuple):
    """A finding and its remedy. `split` has the copies, or is "" for a column."""

    what: str
    remedy: str
    split: str = ""


def list_leaks(
    training: Path,
    held_out: Mapping[str, str],
    used: Sequence[str] = (),
    run: Path | None = None,
) -> list[Leak]:
    """Return the findings in bounded samples of the datasets. Unreadable ones have none.

    Args:
        held_out: The folder of each split.
        used: The fields that the model gets, if not all.
        run: A run directory, which may have the hashes of `training`.
    """
    leaks = []
    for split, folder in held_out.items():
        share = 0.0
        with suppress(MpidlError, OSError):
            stored = (run and HASHES.read(run)) or {}
            trained = stored.get(manifest_digest(training)) or take_fingerprints(training)
            share = trained.estimate_copies(take_fingerprints(Path(folder)))
        if share:
            what = (
                f"about {100 * share:.0f} % of the {split} data are also in the training data: the "
                f"{split} results are too optimistic"
            )
            remedy = "remove duplicate samples, then split the raw data once with --split"
            leaks.append(Leak(what, remedy, split))
    with suppress(MpidlError, OSError):
        manifest = load_manifest(training)
        if columns := _leaking_columns(manifest, training, used):
            from mpidl.data.schema.plan_options import write_option

            if columns[0] in (manifest.plan or OPEN).columns:
                action = "shard again with " + write_option("--read", columns[0], "drop")
            else:  # --read cannot drop a part of an array
                action = "remove that column from your data"
            what = f"the feature {columns[0]} alone almost determines the label"
            remedy = f"if it is unavailable at prediction time, {action}"
            leaks.append(Leak(f"possible target leakage: {what}", remedy))
    return leaks


def _leaking_columns(manifest: Manifest, folder: Path, used: Sequence[str]) -> list[str]:
    labels = [name for name, spec in manifest.fields.items() if spec.role == "label"]
    tables = {
        name: spec
        for name, spec in manifest.fields.items()
        if spec.role == "feature" and len(spec.shape) == 1 and spec.shape[0] <= COLUMNS
        if not spec.ragged and (name in used or not used)
    }
    if len(labels) != 1 or not tables or manifest.samples < FEWEST:
        return []
    label = manifest.fields[labels[0]]
    if label.shape not in ((), (1,)) or label.ragged:
        return []
    with SurveyReader(folder, verify=False, fields=[*tables, *labels]) as reader:
        arrays = reader.read(spread_ranges(manifest.samples, SAMPLES, PIECES))
    targets, is_class = arrays[labels[0]].reshape(-1), label.classes is not None
    shares: dict[str, float] = {}
    limits: dict[str, float] = {}
    for name, spec in tables.items():
        columns = _file_columns(name, spec, arrays[name], manifest.plan or OPEN)
        x = np.stack([*columns.values()], axis=1)
        shares |= zip(columns, explain_label(x, targets, is_class=is_class), strict=True)
        for column, values in columns.items():
            if not is_class:
                limits[column] = KNOWN
            elif len(np.unique(values)) <= 2 * len(np.unique(targets)):
                limits[column] = KNOWN_CLASS  # probably a code for the class
            else:
                limits[column] = SEPARATED  # a good measurement, as of Iris's petals, is no leak
    if sum(share > TELLING for share in shares.values()) > len(shares) / 2:
        return []  # the task is easy
    leaks = [name for name, share in shares.items() if share > limits[name]]
    return sorted(leaks, key=lambda name: -shares[name])


def _file_columns(
    name: str, field: Field, x: NDArray[Any], plan: ReadingPlan
) -> dict[str, NDArray[Any]]:
    """Return the values of each column by name, with one code for a categorical column."""
    owners = {f"{n}={word}": n for n, column in plan.columns.items() for word in column.words}
    columns: dict[str, NDArray[Any]] = {}
    for place, column in enumerate(field.columns or [f"{name}[{n}]" for n in range(x.shape[1])]):
        if owner := owners.get(column) or (not plan.columns and column.rpartition("=")[0]):
            columns[owner] = columns.get(owner, 0) + (place + 1) * x[:, place]
        else:
            columns[column] = x[:, place]
    return columns


def explain_label(x: NDArray[Any], label: NDArray[Any], *, is_class: bool) -> list[float]:
    """Return how well each feature alone predicts the label, from 0 (not at all) to 1.

    Each label is compared with the label of its neighbor in the order of the feature, which finds
    nonlinear relations too.

    Args:
        x: Features, shape (n, columns).
        label: Class indices or continuous targets, shape (n,).
        is_class: Whether `label` holds class indices.
    """
    rows = np.random.default_rng(0).permutation(len(label))  # the file may be sorted by label
    rows = rows[~np.isnan(label[rows])]
    x = np.nan_to_num(x[rows].astype(np.float64), nan=-np.inf)
    _, ranks, counts = np.unique(label[rows], return_inverse=True, return_counts=True)
    if len(rows) - counts.max(initial=0) < LEAST or (is_class and len(counts) > len(rows) // 5):
        return [0.0] * x.shape[1]
    by_chance = 1 - np.sum((counts / len(rows)) ** 2) if is_class else 2 * ranks.var()
    shares = []
    for column in x.T:
        order = np.argsort(column, kind="stable")
        is_tied = column[order][1:] == column[order][:-1]
        # A repeated value, such as a category, is compared only with itself.
        touches_tie = np.r_[False, is_tied[:-1]] | np.r_[is_tied[1:], False]
        steps = np.diff(ranks[order])[is_tied | ~touches_tie]
        borders = min(len(counts) - 1, int(np.sum(~is_tied)))  # between intervals of classes
        error = np.count_nonzero(steps) - borders if is_class else np.sum(steps**2.0)
        shares.append(float(np.clip(1 - error / (by_chance * len(steps)), 0, 1)))
    return shares
