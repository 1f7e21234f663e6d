"""Collects `Facts` about datasets from their manifests and a sample of their labels."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from mpidl.base.messages import MessageText, Option, Phrase
from mpidl.config.sections import Split
from mpidl.config.suggest.facts import FEWEST, Facts
from mpidl.config.suggest.fields import view_fields
from mpidl.data.loading.training import count_class_samples
from mpidl.data.schema.field import Field, is_cut, is_one_hot
from mpidl.data.schema.manifest import NAME, Manifest, load_manifest
from mpidl.data.schema.ragged import Ragged
from mpidl.data.sources.grids.space import name_space
from mpidl.data.sources.grids.staggering import advise_on_faces
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.reader import Reader, SurveyReader
from mpidl.errors import ConfigError, DataError
from mpidl.options import Place
from mpidl.task import AUTO, TASKS, TaskConfig
from mpidl.task.constants import is_uniform
from mpidl.task.spec import as_grid, join_shapes

CLOSE = 1e-5  # tolerance relative to the std: inputs and labels may be rounded differently
FARTHEST = 512  # steps
SHARE = 0.9  # fraction of steps that must match: missing values may have been imputed


def leads(series: NDArray[np.floating], labels: NDArray[np.floating]) -> int:
    """Return the forecast horizon: how many steps the labels are ahead of the inputs, or 0.

    Args:
        series: Inputs of a few samples, (n, steps, channels).
        labels: Labels of the same samples, (n, steps, channels).
    """
    steps = series.shape[1]
    moving = np.ptp(labels, axis=1).max(axis=0) > 0  # constants are equal at any distance
    labels = labels[..., moving]
    if not labels.size:
        return 0
    spread = CLOSE * labels.std()
    for ahead in range(1, min(steps // 2, FARTHEST) + 1):
        pairs = series[:, ahead:, :, None], labels[:, :-ahead, None, :]
        near = np.abs(np.subtract(*pairs)) <= spread
        if (near.mean(axis=(0, 1)) >= SHARE).any():
            return ahead
    return 0


TRAIN = "train"
# Folder names of `mpidl shard --split-names`, and of the splits that data files bring
SPLIT_FOLDERS: dict[Split, tuple[str, ...]] = {
    "validation": ("validation", "val", "valid"),
    "test": ("test",),
}
LOOKED_AT = 64 << 20  # maximum bytes of labels to inspect
COMPARED = 1 << 16  # bytes of series that are compared with their labels, at every distance
BYTE_MASK = 256  # values of masks in bytes
FEW = 20  # up to this many distinct integer values look like classes
ROLLOUT_OR_LABEL = MessageText(
    "if samples are trajectories (t, ...), whose next frame is "
    "predicted, add --task rollout; else ",
    Phrase("shard_again", "shard the data again"),
    " with ",
    Option("--label", "NAME"),
)
OTHER_LABEL = MessageText(
    "shard the data with another ",
    Option("--label"),
    ", or name one: mpidl init ",
    Option("--label", "NAME"),
)


@dataclass(frozen=True)
class DataWish:
    """The user's choices of task, fields and rank count, for suggesting a configuration.

    Attributes:
        task: Name of the task, or "auto".
        features: Names of the input fields; empty: all.
        labels: Names of the label fields; empty: all.
        ranks: Number of ranks; None: any.
        joins: Whether the input fields must have shapes that can be concatenated. Custom code may
            instead take each field separately.
        has_any_space: Whether the run will have `data.spatial_axes = "all"`.
    """

    task: str = AUTO
    features: tuple[str, ...] = ()
    labels: tuple[str, ...] = ()
    ranks: int | None = None
    joins: bool = True
    has_any_space: bool = False


@dataclass(frozen=True)
class HeldOut:
    """The datasets of a run that are not trained on, as `data.validation` and `data.test`."""

    validation: Path | None = None
    test: Path | None = None

    def by_split(self) -> dict[Split, Path]:
        """Return the validation and test datasets, omitting any that is not set."""
        splits: dict[Split, Path | None] = {"validation": self.validation, "test": self.test}
        return {split: folder for split, folder in splits.items() if folder is not None}


def find_splits(folder: Path) -> tuple[Path, HeldOut]:
    """Return the training and held-out splits in a folder, which may itself be a single dataset."""
    if (folder / NAME).is_file() or not (folder / TRAIN / NAME).is_file():
        return folder, HeldOut()
    splits = {
        split: next((folder / name for name in names if (folder / name / NAME).is_file()), None)
        for split, names in SPLIT_FOLDERS.items()
    }
    return folder / TRAIN, HeldOut(splits["validation"], splits["test"])


def choose_held_out(splits: HeldOut, validation: Path | None, test: Path | None) -> HeldOut:
    """Choose `data.validation` and `data.test`.

    If there is only one held-out split, it becomes the validation set even if its folder is called
    "test". The user can override this by passing it as `test`.

    Args:
        splits: The splits next to the training set.
        validation: A dataset or a folder of splits that the user names for validation.
        test: A dataset or a folder of splits that the user names for the final test.
    """
    if validation is None and test is None and splits.validation is None:
        return HeldOut(validation=splits.test)
    if validation is not None:
        whole, parts = find_splits(validation)
        splits = replace(splits, validation=parts.validation or parts.test or whole)
    if test is not None:
        whole, parts = find_splits(test)
        splits = replace(splits, test=parts.test or parts.validation or whole)
    if splits.validation and splits.test and splits.validation.resolve() == splits.test.resolve():
        return HeldOut(validation=splits.validation)
    return splits


def collect(
    folders: Sequence[Path],
    test: Path | None,
    wish: DataWish,
    cores: int,
    validation: Path | None = None,
    patches: Manifest | None = None,
) -> Facts:
    """Inspect the training datasets in `folders`, and return their properties as `Facts`.

    Args:
        patches: The result of `describe_patches`.

    Raises:
        DataError: A dataset is unusable, or the datasets are incompatible.
        ConfigError: A requested field or task does not match the data.
    """
    readers = [SurveyReader(folder, driver="posix", verify=False) for folder in folders]
    with Mixture(readers) as mixture:
        facts = read_manifest(patches or mixture.manifest, folders, test, wish, cores)
        if patches and facts.has_field_targets and len(facts.shape) in (3, 4):
            facts = replace(facts, has_patches=True)
        elif patches:  # raises, unless the chosen fields are dense
            facts = read_manifest(mixture.manifest, folders, test, wish, cores)
        facts = replace(facts, validation=None if validation is None else str(validation))
        return _look_at_labels(facts, readers, ", ".join(facts.folders))


def read_manifest(
    manifest: Manifest, folders: Sequence[Path], test: Path | None, wish: DataWish, cores: int
) -> Facts:
    """Return the dataset properties (`Facts`) that the combined manifest alone provides.

    Raises:
        DataError: The data lacks a field that the task needs.
    """
    where = ", ".join(map(str, folders))
    if not manifest.samples:
        raise DataError(
            "has no samples", file=where, remedy="shard data that has at least one sample"
        )
    features = _chosen(manifest, "feature", wish.features, where)
    named = {}
    if wish.has_any_space:
        others = {name: field for name, field in manifest.fields.items() if name not in features}
        named = name_space(manifest, features | others, staggered=True)
    features = {name: named.get(name, field) for name, field in features.items()}
    if wish.task == AUTO and not wish.labels and are_trajectories(manifest, features):
        wish = replace(wish, task="rollout")
    labels = _labels(manifest, wish, features, where)
    view = view_fields(manifest, features, labels, named, joins=wish.joins, task=wish.task)
    features, labels = view.features, view.labels
    advice = advise_on_faces(manifest, features | labels)
    if wish.joins and wish.task != "rollout":  # a rollout places its fields on one grid itself
        _check_joinable(features, "feature", where, view.layout, advice)
    if labels:
        _check_joinable(labels, "label", where, view.layout, advice)
    if wish.task == AUTO and [is_one_hot(field) for field in labels.values()] == [True]:
        wish = replace(wish, task="classification")
    task = TaskConfig.read({"name": wish.task}, Place()).decide(
        AUTO, features, labels, manifest.plan
    )[0]
    facts = Facts(
        tuple(map(str, folders)),
        None if test is None else str(test),
        manifest,
        features,
        labels,
        task,
        cores=cores,
        ranks=wish.ranks,
        given_layout=view.layout,
        constants=view.constants,
        space=view.space,
        follows_names=view.follows_names,
    )
    if wish.has_any_space and _are_unnamed_volumes(facts):
        return replace(facts, space="grid")
    return facts


def _are_unnamed_volumes(facts: Facts) -> bool:
    """Return whether inputs (d, h, w, channels) without axis names have a target at each point."""
    if facts.space or facts.is_rollout or any(f.axis_names for f in facts.features.values()):
        return False
    return len(facts.shape) == 4 and min(facts.shape[:-1]) >= FEWEST and facts.has_field_targets


def are_trajectories(manifest: Manifest, features: Mapping[str, Field]) -> bool:
    """Return whether samples are unlabeled spatial fields with a time axis."""
    if any(field.role == "label" for field in manifest.fields.values()):
        return False
    gridded = [field for field in features.values() if not is_uniform(field)]
    return all(
        (len(field.shape) > 2 and is_cut(field)) or {"time", "x"} <= set(field.axis_names or ())
        for field in gridded or features.values()
    )


def _chosen(
    manifest: Manifest, role: Literal["feature", "label"], names: Sequence[str], where: str
) -> dict[str, Field]:
    fitting = [name for name, field in manifest.fields.items() if field.role == role]
    asked: list[str | None] = [*(names or fitting)] or [None]
    try:
        wanted = [manifest.field_with_role(role, name, where) for name in asked]
    except DataError as error:
        if not names or error.column in manifest.fields:
            raise
        raise error.replace(remedy=f"name one of these with --{role}") from None
    return {name: manifest.fields[name] for name in wanted}


def _labels(
    manifest: Manifest, wish: DataWish, features: Mapping[str, Field], where: str
) -> dict[str, Field]:
    if wish.task != AUTO and not TASKS[wish.task].needs_label:
        return {}
    roles = {field.role for field in manifest.fields.values()}
    tokens = all(field.classes and len(field.shape) == 1 for field in features.values())
    if tokens and wish.task == AUTO and "label" not in roles and not wish.labels:
        return {}
    try:
        labels = _chosen(manifest, "label", wish.labels, where)
    except DataError as error:
        trajectories = all(
            len(field.shape) > 1 and np.dtype(field.dtype).kind == "f"
            for field in features.values()
        )
        if wish.labels or "label" in roles or not trajectories:
            raise
        raise error.replace(remedy=ROLLOUT_OR_LABEL) from None
    real = all(np.dtype(field.dtype).kind == "f" for field in labels.values())
    if len(labels) > 1 and wish.task != "multilabel" and not real:
        raise DataError(
            f"has several labels, and not all of them are floats: {', '.join(labels)}",
            file=where,
            remedy=MessageText(
                "name one with ",
                Option("--label"),
                ", or several float labels; for labels of 0 and 1 choose --task multilabel",
            ),
        )
    both = [name for name in labels if name in features]
    if both:
        raise DataError(
            f"{both[0]!r} is both the feature and the label: a model would only copy it",
            file=where,
            column=both[0],
            remedy=MessageText(
                "name different fields with ", Option("--feature"), " and ", Option("--label")
            ),
        )
    return labels


def _check_joinable(
    fields: Mapping[str, Field], role: str, where: str, layout: str | None, advice: str
) -> None:
    """Check that the fields can be concatenated along their channels."""
    try:
        join_shapes([as_grid(field).shape for field in fields.values()], layout or "image")
    except DataError as error:
        remedy = MessageText(f"name one of {', '.join(fields)} with ", Option(f"--{role}"))
        if advice:
            remedy = MessageText(f"{advice}; or ", remedy)
        raise error.replace(file=where, remedy=remedy) from None


def _look_at_labels(facts: Facts, readers: Sequence[Reader], where: str) -> Facts:
    """Read the labels, add their statistics to `facts`, and reject constant labels."""
    if len(facts.labels) != 1:
        return facts
    (name, field), *_ = facts.labels.items()
    if facts.task == "regression":
        if field.statistics is not None and field.statistics.std == 0:
            raise DataError(
                f"the label {name!r} is {field.statistics.mean:g} in all samples: there is "
                "nothing to learn",
                file=where,
                column=name,
                remedy=OTHER_LABEL,
            )
        facts = replace(facts, look_like_classes=_looks_like_classes(name, field, readers))
        return replace(facts, lead=_find_lead(facts, readers, name, field))
    if (
        (is_one_hot(field) and facts.task == "classification")
        or not field.classes
        or np.dtype(field.dtype).kind not in "biu"
    ):
        return facts
    if facts.task == "classification" and not field.shape:
        facts = replace(facts, counts=tuple(count_class_samples(readers, name).tolist()))
    elif facts.task == "segmentation":
        facts = _count_pixels(facts, readers, name)
    elif facts.task == "multilabel":
        rows = _sample(readers, name, field)
        facts = replace(facts, positives=tuple(rows.reshape(len(rows), -1).mean(axis=0).tolist()))
    if facts.classes < 2 or (facts.counts and sum(map(bool, facts.counts)) < 2):
        raise DataError(
            f"the label {name!r} has one class only: there is nothing to learn",
            file=where,
            column=name,
            remedy=OTHER_LABEL,
        )
    return facts


def _find_lead(facts: Facts, readers: Sequence[Reader], name: str, field: Field) -> int:
    """Return the forecast horizon: how many steps a time series' labels are ahead of its inputs."""
    if facts.follows_names:  # the stored samples have other axes
        return 0
    if facts.kind != "series" or not facts.has_field_targets or not facts.has_real_inputs:
        return 0
    # Inputs and labels must come from the same samples, whatever their sizes.
    largest = max(each.sample_bytes for each in (field, *facts.features.values()))
    rows = COMPARED // max(1, largest) or 1
    given = [_sample(readers, *feature, rows) for feature in facts.features.items()]
    series = np.concatenate([values.reshape(*values.shape[:2], -1) for values in given], axis=-1)
    labels = _sample(readers, name, field, rows)
    return leads(series, labels.reshape(*labels.shape[:2], -1))


def _count_pixels(facts: Facts, readers: Sequence[Reader], name: str) -> Facts:
    """Count pixels per class in a sample of masks, and detect 255 as the ignore index."""
    values = _sample(readers, name, readers[0].fields[name])
    inside = values[(values >= 0) & (values < facts.classes)].astype(np.int64)
    counts = tuple(np.bincount(inside, minlength=facts.classes).tolist())
    known = [k for k, count in enumerate(counts) if count]
    outside = facts.classes == BYTE_MASK and len(known) > 2 and known[-1] == BYTE_MASK - 1
    if outside and known[-2] < BYTE_MASK // 2:
        return replace(facts, counts=counts[: known[-2] + 1], ignore=BYTE_MASK - 1)
    return replace(facts, counts=counts)


def _sample(readers: Sequence[Reader], name: str, field: Field, max_rows: int = 0) -> NDArray[Any]:
    """Read evenly spaced samples from each dataset, as (n, ...); by default `LOOKED_AT` bytes."""
    max_rows = max_rows or max(1, LOOKED_AT // max(1, field.sample_bytes))
    parts = []
    for reader in readers:
        with SurveyReader(reader.folder, driver="posix", verify=False, fields=[name]) as dataset:
            count = min(len(dataset), max_rows)
            if count:
                rows = [index * len(dataset) // count for index in range(count)]
                values = dataset.read([(row, row + 1) for row in rows])[name]
                parts.append(values.values if isinstance(values, Ragged) else values)
    return np.concatenate(parts)


def _looks_like_classes(name: str, field: Field, readers: Sequence[Reader]) -> bool:
    """Return whether a scalar float label takes only a few integer values."""
    if field.shape not in ((), (1,)):
        return False
    values = np.unique(_sample(readers, name, field))
    return len(values) <= FEW and bool((values == np.rint(values)).all())


def check_test(
    folder: Path | None, folders: Sequence[Path], split: Split = "test"
) -> Manifest | None:
    """Check that a validation or test set is not also training data; return its manifest.

    Raises:
        ConfigError: The dataset is also used for training.
    """
    if folder is None:
        return None
    if folder.resolve() in {path.resolve() for path in folders}:
        raise ConfigError(
            "is also training data: metrics on it would be too optimistic",
            where=f"--{split} {folder}",
            file=folder,
            option=f"--{split}",
            remedy="use another dataset, or split this one: mpidl shard --split 0.9,0.1",
        )
    return load_manifest(folder)
