"""Finds held-out data that were split anew after a model was trained."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.assembly.history.copies import estimate_copies, find_copies
from mpidl.base.log import logger
from mpidl.checkpoint import SUFFIX, Meta, read_input_spec
from mpidl.checkpoint.file.reader import open_checkpoint, read_meta
from mpidl.checkpoint.settings import stored_settings
from mpidl.config import DataConfig
from mpidl.config.suggest.collect import SPLIT_FOLDERS
from mpidl.data.admission import manifest_digest
from mpidl.data.schema.manifest import NAME, load_manifest
from mpidl.data.storage.described.origins_file import load_origins
from mpidl.errors import ConfigError, MpidlError
from mpidl.storage import is_sealed
from mpidl.task import InputSpec

LIKE = "keep the original split, and shard only the new rows: mpidl shard NEW --like TRAINING_SET"


def find_validation_digest(meta: Meta) -> str:
    """Return the digest of the dataset that has selected a run's best model, or ""."""
    data = meta.config.get("data", {})
    splits = (split for split in ("validation", "test") if data.get(split))
    held_out = [repr((data[split], data.get(f"{split}_args"))) for split in splits]
    if not (held_out and meta.origins):
        return ""
    digests = [*meta.origins[-1].data.values()]  # as `DataSets.readers`: training, then held out
    training = [repr((place, data.get("train_args"))) for place in _list_training(data)]
    distinct = [*dict.fromkeys(training + held_out)]  # a dataset may serve two splits
    if len(distinct) == len(digests):
        return digests[distinct.index(held_out[0])]
    return next(iter(digests[-len(set(held_out)) :]), "")


def _list_training(data: Mapping[str, str | list[str]]) -> list[str]:
    places = data.get("train", [])
    return list(places) if isinstance(places, list | tuple) else [str(places)]


def _list_held_out(data: Mapping[str, Any]) -> list[Path]:
    return [Path(str(data[split])).resolve() for split in ("validation", "test") if data.get(split)]


class _Leak(NamedTuple):
    """The evidence that a held-out set has samples on which a checkpoint was trained.

    Attributes:
        is_sure: False if the same training samples may only have been indexed again, or moved.
    """

    evidence: str
    is_sure: bool = True

    def describe(self) -> str:
        return f"{self.evidence}, so its scores may be too good"

    def warn(self) -> None:
        logger.warning(f"{self.describe()}\n  what to do: {LIKE}")


def check_scored_data(meta: Meta, checkpoint: Path, name: str, *, is_trusted: bool) -> None:
    """Raise `ConfigError` if a held-out split has samples that the checkpoint was trained on.

    Any other dataset, such as all rows of a table, claims no independence and gets a warning.
    """
    if (leak := _find_leak(meta, checkpoint, [name])) is None:
        return
    folder = Path(name).resolve()
    is_held_out = any(folder.name in names for names in SPLIT_FOLDERS.values())
    is_held_out |= folder in _list_held_out(stored_settings(meta, checkpoint).get("data", {}))
    if leak.is_sure and is_held_out and not is_trusted:
        remedy = f"{LIKE}; or add --trust-held-out to score it anyway"
        raise ConfigError(leak.describe(), option="--trust-held-out", remedy=remedy)
    leak.warn()


def reject_new_split(meta: Meta, checkpoint: Path, data: DataConfig) -> None:
    """Raise `ConfigError` if a run would be scored on samples that its checkpoint has seen."""
    if (leak := _find_leak(meta, checkpoint, data.held_out.values())) is None:
        return
    if leak.is_sure and not data.trust_held_out:
        remedy = f"{LIKE}; or set data.trust_held_out = true to use it anyway"
        raise ConfigError(leak.describe(), setting="data.trust_held_out", remedy=remedy)
    leak.warn()


def find_seen(checkpoint: Path, folder: Path) -> NDArray[np.bool_]:
    """Return for each sample of a dataset whether a checkpoint was trained on it."""
    seen = np.zeros(load_manifest(folder).samples, bool)
    if not checkpoint.is_file():  # a resumed run does not need its initial weights
        return seen
    with open_checkpoint(checkpoint) as file:
        meta = read_meta(file, checkpoint)
    for run in _list_ancestry(meta, checkpoint):
        for training in map(Path, _list_training(run.data)):
            if not _adds_encryption(training, folder) and estimate_copies(training, folder):
                seen |= find_copies(training, folder)
    return seen


class _Run(NamedTuple):
    """A checkpoint, with the section [data] of its settings."""

    meta: Meta
    checkpoint: Path
    data: Mapping[str, Any]

    @property
    def digests(self) -> set[str]:
        return {digest for origin in self.meta.origins for digest in origin.data.values()}


def _list_ancestry(meta: Meta, checkpoint: Path) -> list[_Run]:
    """Return a checkpoint, and the remaining ones from which it descends by `model.weights`."""
    runs: list[_Run] = []
    with suppress(MpidlError, OSError):
        while checkpoint.resolve() not in (run.checkpoint.resolve() for run in runs):
            settings = stored_settings(meta, checkpoint)
            runs.append(_Run(meta, checkpoint, settings.get("data", {})))
            parent = Path(settings.get("model", {}).get("weights") or "")
            if parent.suffix != SUFFIX or (is_sealed(parent) and not is_sealed(checkpoint)):
                break
            with open_checkpoint(parent) as file:
                meta, checkpoint = read_meta(file, parent), parent
    return runs


def _find_leak(meta: Meta, checkpoint: Path, held_out: Iterable[str]) -> _Leak | None:
    """Return the strongest evidence against any of these datasets."""
    leaks: list[_Leak] = []
    for folder in map(Path, held_out):
        with suppress(MpidlError, OSError):
            if not (meta.origins and (folder / NAME).is_file()):
                continue
            digest = manifest_digest(folder)
            for run in _list_ancestry(meta, checkpoint):
                if not run.digests or digest in run.digests:
                    break
                leaks += _compare_with_training(run, folder)
    return max(leaks, key=lambda leak: leak.is_sure, default=None)


def _compare_with_training(run: _Run, folder: Path) -> Iterator[_Leak]:
    """Yield the evidence that a dataset which the run never had overlaps its training sets."""
    data, checkpoint = run.data, run.checkpoint
    split_anew = (
        f"{folder} was split anew after {checkpoint} was written, and may hold samples that the "
        "model was trained on"
    )
    for training in map(Path, _list_training(data)):
        if _adds_encryption(training, folder):
            continue
        if manifest_digest(training) not in run.digests:  # the samples of then are gone
            if folder.resolve() in _list_held_out(data) or _is_split_of(folder, training):
                spec = read_input_spec(run.meta, str(checkpoint)) if run.meta.inputs else None
                if not _has_same_statistics(spec, training):
                    yield _Leak(split_anew, _has_changed_samples(run, spec))
        elif share := estimate_copies(training, folder):
            yield _Leak(
                f"{checkpoint} was trained on about {100 * share:.0f} % of the samples of {folder}"
            )
        elif _is_split_of(folder, training) and _has_other_training_part(folder, training):
            yield _Leak(split_anew)


def _has_changed_samples(run: _Run, spec: InputSpec | None) -> bool:
    """Return whether other statistics than the checkpoint's prove other training samples.

    They do for a table of numbers. The stored means of grids are rearranged, those of one-hot
    columns are 0, and a custom step has none.
    """
    count = sum(load_manifest(folder).samples for folder in _list_training(run.data))
    if (run.meta.origins[-1].samples or count) != count:
        return True
    features = spec.features if spec else ()
    is_table = bool(features) and all(len(f.shape) <= 1 and all(f.mean) for f in features)
    return is_table and run.data.get("mean") is None


def _adds_encryption(other: Path, named: Path) -> bool:
    """Return whether reading a dataset that the user has not named would encrypt the results."""
    return is_sealed(other / NAME) and not is_sealed(named / NAME)


def _find_sibling(folder: Path, training: Path) -> Path:
    return folder.resolve().parent / training.absolute().name


def _is_split_of(folder: Path, training: Path) -> bool:
    """Return whether `--split` has made a dataset from a file that `training` comes from too."""
    sibling = _find_sibling(folder, training)
    if not (sibling / NAME).is_file() or _adds_encryption(sibling, folder):
        return False
    return bool(_list_sources(folder) & _list_sources(sibling) & _list_sources(training))


def _list_sources(folder: Path) -> set[str]:
    manifest = load_manifest(folder)
    origins = load_origins(folder, manifest) if manifest.origins else None
    return set(origins.blocks.paths) - {""} if origins else set()


def _has_other_training_part(folder: Path, training: Path) -> bool:
    sibling = _find_sibling(folder, training)
    ours = _list_means(sibling)
    theirs = _list_means(training)
    return not all(_contains(ours, mean) and _contains(theirs, mean) for mean in ours | theirs)


def _contains(means: set[tuple[float, ...]], wanted: tuple[float, ...]) -> bool:
    """Compare up to rounding, since other shards sum the same samples in another order."""
    return any(len(mean) == len(wanted) and all(map(_is_close, mean, wanted)) for mean in means)


def _is_close(first: float, second: float) -> bool:
    return math.isclose(first, second, rel_tol=1e-11)


def _list_means(folder: Path) -> set[tuple[float, ...]]:
    """Return the means of the fields and of their channels, which identify a set of samples."""
    means = set()
    for field in load_manifest(folder).fields.values():
        if field.statistics is not None:
            means |= {(field.statistics.mean,), field.statistics.channel_means}
    return means


def _has_same_statistics(spec: InputSpec | None, training: Path) -> bool:
    """Return whether the training samples have only been sharded again."""
    if spec is None:
        return False
    fields = (*spec.features, *spec.target.fields)  # `data.mean` replaces the features' means
    means = _list_means(training) - {(0.0,)}
    return any(_contains(means, field.center or field.without_log().mean) for field in fields)
