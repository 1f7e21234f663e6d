"""Imports WebDataset tar archives, in which the files of a sample share one key."""

from __future__ import annotations

import io
import re
import tarfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.field import Arrays
from mpidl.data.sources.source import MALFORMED, Importer, Roles, Source, unusable
from mpidl.errors import DataError
from mpidl.importers.common.image_decoding import IMAGE_SUFFIXES, ImageOptions, ImageReader
from mpidl.importers.formats.roles import with_absent_drops

MAX_MEMBER = 1 << 30  # bytes of one file of a sample
MAX_LETTERS = 200  # maximum length of a class name
_WHOLE = re.compile(r"[+-]?\d{1,18}")
_REMEDY = "check the archive: files key.png (or .jpg, .npy) and key.cls (or .json) for each sample"
_DATA = {*IMAGE_SUFFIXES, ".npy"}


class WebDatasetImporter(Importer):
    """Imports images or arrays and their classes, without unpacking the archives."""

    INPUT = "WebDataset archives: key.png, .jpg or .npy beside key.cls or .json with the class"
    SUFFIXES = (".tar",)
    DECRYPTS = False

    Options = ImageOptions

    @classmethod
    def open(cls, paths: Sequence[Path], roles: Roles, options: ImageOptions) -> Source:
        samples = [sample for path in paths for sample in _index(path)]
        bare = next((sample for sample in samples if sample.label is None), None)
        if bare and (roles.labels or not roles.known):  # a trained model needs none
            raise bare.error("has no class (.cls or .json)")
        if not samples:
            raise DataError("holds no samples", file=paths[0], remedy=_REMEDY)
        images = ImageReader.for_roles(options, roles)
        first = _array(samples[0], images)
        labels = None if bare else _Labels(samples, roles.label or "label")

        def read(start: int, stop: int) -> Arrays:
            data = np.empty((stop - start, *first.shape), first.dtype)
            for row, sample in enumerate(samples[start:stop]):
                array = _array(sample, images)
                if array.shape != first.shape or array.dtype != first.dtype:
                    raise sample.error(
                        f"is {array.dtype}{list(array.shape)}, but the first sample is "
                        f"{first.dtype}{list(first.shape)}",
                        "convert the arrays",
                    )
                data[row] = array
            arrays = {"image" if first.ndim > 1 else "features": data}
            return arrays if labels is None else {**arrays, "label": labels.read(start, stop)}

        keys = [sample.key for sample in samples]
        if labels is None:
            return with_absent_drops(images.describe(Source(len(samples), read, keys=keys)), roles)
        source = Source(
            len(samples),
            read,
            {"label": {"role": "label"}},
            keys=keys,
            column=lambda name, start, stop: (
                labels.read(start, stop) if name == "label" else read(start, stop)[name]
            ),
        )
        return with_absent_drops(images.describe(source), roles)


@dataclass(frozen=True)
class _Member:
    """The location of a file in its archive."""

    name: str
    offset: int
    size: int


@dataclass(frozen=True)
class _Sample:
    """The data file and the label file of one sample in a tar archive.

    Attributes:
        path: The archive.
        key: Path of the files in the archive, without their suffixes.
        data: Image or array.
        label: The file with the class, if there is one.
    """

    path: Path
    key: str
    data: _Member
    label: _Member | None

    def error(self, what: str, remedy: str = _REMEDY) -> DataError:
        return DataError(f"member {self.data.name!r} {what}", file=self.path, remedy=remedy)

    def read(self, member: _Member) -> bytes:
        try:
            with self.path.open("rb") as file:
                file.seek(member.offset)
                raw = file.read(member.size)
        except OSError as error:
            raise unusable(error, self.path, _REMEDY) from error
        if len(raw) != member.size:
            raise self.error("is truncated")
        return raw


def _index(path: Path) -> list[_Sample]:
    """Return the samples of an archive in order, reading only the tar headers."""
    members: dict[str, dict[str, _Member]] = {}
    try:
        with tarfile.open(path, "r:") as archive:
            for info in archive:
                if info.isdir():
                    continue
                if not info.isreg() or info.issparse():
                    raise ValueError(f"member {info.name!r} is a link or another special file")
                if info.size > MAX_MEMBER or info.offset_data + info.size > path.stat().st_size:
                    raise ValueError(
                        f"member {info.name!r} claims an invalid size of {info.size:,} bytes"
                    )
                folder, _, name = info.name.rpartition("/")
                if name.startswith("."):  # macOS packs a file ._key.png beside key.png
                    continue
                stem, _, suffix = name.partition(".")
                files = members.setdefault(f"{folder}/{stem}", {})
                kind = "data" if f".{suffix}".lower() in _DATA else f".{suffix}".lower()
                if kind in files:
                    raise ValueError(
                        f"member {info.name!r} is the second file of its kind in one sample"
                    )
                files[kind] = _Member(info.name, info.offset_data, info.size)
    except (*MALFORMED, tarfile.TarError) as error:
        raise unusable(error, path, _REMEDY) from error
    return [_sample(path, key, files) for key, files in members.items()]


def _sample(path: Path, key: str, files: dict[str, _Member]) -> _Sample:
    if "data" not in files:
        raise DataError(f"sample {key!r} has no image or array", file=path, remedy=_REMEDY)
    label = files.get(".cls", files.get(".json"))
    return _Sample(path, key.lstrip("/"), files["data"], label)


def _array(sample: _Sample, images: ImageReader) -> NDArray[Any]:
    raw = io.BytesIO(sample.read(sample.data))
    if not sample.data.name.lower().endswith(".npy"):
        return images.read(sample.path / sample.data.name, raw)
    try:
        array: NDArray[Any] = np.load(raw, allow_pickle=False)
    except MALFORMED as error:
        raise sample.error(f"cannot be read: {error}") from error
    return array


class _Labels:
    """Reads class labels. The first sample determines whether all labels are indices or names.

    Args:
        key: Key of the class in JSON objects.
    """

    def __init__(self, samples: Sequence[_Sample], key: str) -> None:
        self._samples = samples
        self._key = key
        self._words = isinstance(_class(samples[0], key), str)

    def read(self, start: int, stop: int) -> NDArray[Any]:
        samples = self._samples[start:stop]
        classes = [_class(sample, self._key) for sample in samples]
        if self._words:
            return np.array([str(value) for value in classes], object)
        for sample, value in zip(samples, classes, strict=True):
            if isinstance(value, str):
                raise sample.error(
                    f"has the class {value[:40]!r}, but the first sample has a number"
                )
        return np.array(classes, np.int64)


def _class(sample: _Sample, key: str) -> int | str:
    """Return the class index or name in a .cls file, or under `key` or "cls" in a JSON file."""
    member = sample.label
    assert member is not None
    raw = sample.read(member)
    try:
        content: Any = raw.decode().strip()
        if member.name.lower().endswith(".cls"):
            return int(content) if _WHOLE.fullmatch(content) else _word(content)
        content = msgspec.json.decode(raw)
        value = content.get(key, content.get("cls")) if isinstance(content, dict) else content
        if type(value) is int and abs(value) < 1 << 62:
            return value
        return _word(value)
    except (ValueError, msgspec.DecodeError, RecursionError):
        pass
    raise sample.error(f"has neither an integer nor a name as its class in {member.name!r}")


def _word(value: Any) -> str:
    """Return a valid class name, or raise `ValueError`."""
    if isinstance(value, str) and 0 < len(value) <= MAX_LETTERS and value.isprintable():
        return value
    raise ValueError
