"""Finds held-out data that were split anew after a model was trained."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.assembly.history.copies import HASHES, Fingerprints, take_fingerprints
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
        was_compared: False if the evidence is only that nothing could be compared.
    """

    evidence: str
    is_sure: bool = True
    was_compared: bool = True

    def describe(self) -> str:
        return f"{self.evidence}, so its scores may be too good"

    def warn(self) -> None:
        remedy = LIKE if self.was_compared else "make sure that they are new to the model"
        logger.warning(f"{self.describe()}\n  what to do: {remedy}")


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
    if leak.was_compared or (is_held_out and not is_trusted):
        leak.warn()


def reject_new_split(meta: Meta, checkpoint: Path, data: DataConfig) -> None:
    """Raise `ConfigError` if a run would be scored on samples that its checkpoint has seen."""
    if (leak := _find_leak(meta, checkpoint, data.held_out.values())) is None:
        return
    if leak.is_sure and not data.trust_held_out:
        remedy = f"{LIKE}; or set data.trust_held_out = true to use it anyway"
        raise ConfigError(leak.describe(), setting="data.trust_held_out", remedy=remedy)
    if leak.was_compared or not data.trust_held_out:
        leak.warn()


def find_seen(checkpoint: Path, folder: Path, *, is_trusted: bool) -> NDArray[np.bool_]:
    """Return for each sample of a dataset whether a checkpoint was trained on it.

    Raises:
        ConfigError: That is unknown for some samples, and they are not trusted.
    """
    held_out = take_fingerprints(folder, is_whole=True)
    seen = np.zeros(held_out.samples, bool)
    if not checkpoint.is_file():  # a resumed run does not need its initial weights
        return seen
    with open_checkpoint(checkpoint) as file:
        meta = read_meta(file, checkpoint)
    for run in _list_ancestry(meta, checkpoint):
        known, is_all = _recall_samples(run, folder, is_whole=True)
        for trained in known:
            is_copy = trained.find(held_out)
            seen |= is_copy
            is_all &= trained.is_complete or not is_copy.any()
        if not (is_all or is_trusted):
            raise ConfigError(
                _describe_unknown(run, "the held-out samples"),
                setting="data.trust_held_out",
                remedy="if the model has seen none of them, set data.trust_held_out = true; "
                "otherwise pass new samples as validation=(x, y), or hold out none",
            )
    return seen


def _describe_unknown(run: _Run, samples: str) -> str:
    return (
        f"{samples} cannot be compared with those that {run.checkpoint} was trained on, because "
        f"these are not available, and {HASHES.name} of its run does not list them all"
    )


def _recall_samples(run: _Run, folder: Path, *, is_whole: bool) -> tuple[list[Fingerprints], bool]:
    """Return the hashes of a checkpoint's training sets, and whether none of these is lacking.

    Args:
        folder: The dataset to compare them with.
        is_whole: Read all of a remaining training set, if the run has hashed only a part.
    """
    stored = HASHES.read_beside(run.checkpoint) or {}
    known = {digest: stored[digest] for digest in run.digests & stored.keys()}
    places = _list_training(run.data) if run.meta.origins else []
    for training in map(Path, places):
        digest = _find_digest(training, folder)
        is_enough = digest in known and (known[digest].is_complete or not is_whole)
        if digest in run.digests and not is_enough:
            with suppress(MpidlError, OSError):
                known[digest] = take_fingerprints(training, is_whole=is_whole)
    inherited = [each for each in stored.values() if each.is_inherited and run.is_oldest]
    return [*known.values(), *inherited], len(known) >= len(set(places))


def _find_digest(training: Path, folder: Path) -> str:
    """Return the digest of a training set, or "" if it cannot be compared with `folder`."""
    with suppress(MpidlError, OSError):
        return "" if _adds_encryption(training, folder) else manifest_digest(training)
    return ""


class _Run(NamedTuple):
    """A checkpoint, with the section [data] of its settings.

    Attributes:
        is_oldest: Whether it descends from no other checkpoint that remains.
    """

    meta: Meta
    checkpoint: Path
    data: Mapping[str, Any]
    is_oldest: bool = False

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
    return runs[:-1] + [run._replace(is_oldest=True) for run in runs[-1:]]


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
    return max(leaks, key=lambda leak: (leak.is_sure, leak.was_compared), default=None)


def _compare_with_training(run: _Run, folder: Path) -> Iterator[_Leak]:
    """Yield the evidence that a dataset which the run never had overlaps its training sets."""
    data, checkpoint = run.data, run.checkpoint
    split_anew = (
        f"{folder} was split anew after {checkpoint} was written, and may hold samples that the "
        "model was trained on"
    )
    suspicions = []
    for training in map(Path, _list_training(data)):
        if not (digest := _find_digest(training, folder)):
            continue
        if digest in run.digests:
            if _is_split_of(folder, training) and _has_other_training_part(folder, training):
                suspicions.append(_Leak(split_anew))
        elif folder.resolve() in _list_held_out(data) or _is_split_of(folder, training):
            spec = read_input_spec(run.meta, str(checkpoint)) if run.meta.inputs else None
            if _has_same_statistics(spec, training) or _has_same_samples(run, training):
                return  # the split is that of the run
            suspicions.append(_Leak(split_anew, _has_changed_samples(run, spec)))
    known, is_all = _recall_samples(run, folder, is_whole=False)
    held_out = take_fingerprints(folder)
    if share := max((trained.estimate_copies(held_out) for trained in known), default=0):
        yield _Leak(
            f"{checkpoint} was trained on about {100 * share:.0f} % of the samples of {folder}"
        )
    yield from suspicions
    if not is_all:
        yield _Leak(_describe_unknown(run, f"the samples of {folder}"), False, False)


def _has_same_samples(run: _Run, training: Path) -> bool:
    """Return whether a dataset has exactly the samples that a run has recorded."""
    stored = HASHES.read_beside(run.checkpoint) or {}
    hashes = np.sort(take_fingerprints(training).features) if stored else ()
    return any(np.array_equal(hashes, np.sort(each.features)) for each in stored.values())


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
