"""Folders of images: one folder for each class."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any
from unicodedata import normalize

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.field import Arrays, FieldMetadata
from mpidl.data.sources.image_decoding import (
    IMAGE_SUFFIXES,
    ImageOptions,
    ImageReader,
    Masks,
    SkippedFiles,
    find_images,
    is_hidden,
)
from mpidl.data.sources.source import Importer, Roles, Source
from mpidl.errors import DataError
from mpidl.extras import load_extra
from mpidl.files import reading

# Folders of usual names that are no classes, where there are no others
_PARTS = {"train", "training", "test", "testing", "val", "valid", "validation"}
_MASKED = {"image", "images", "img", "imgs", "mask", "masks"}


class FolderOptions(ImageOptions, frozen=True):
    """How to read folders of images.

    Attributes:
        masks: A folder with a mask for each image, whose pixels are numbers of classes: the label,
            instead of the folders.
    """

    masks: str | None = None


class ImagesImporter(Importer):
    """A folder of class folders; the classes are their names in alphabetical order.

    Folders in a class folder belong to that class. A trained model needs no classes: for one the
    images may lie in the folder itself, or be named. What is hidden is no class and no image.
    """

    INPUT = "a folder that has a folder of images for each class (needs Pillow)"
    SEVERAL_FILES = True

    Options = FolderOptions

    @classmethod
    def accepts(cls, path: Path) -> bool:
        """Any folder, and images."""
        return path.is_dir() or path.suffix.lower() in IMAGE_SUFFIXES

    @classmethod
    def open(cls, paths: Sequence[Path], roles: Roles, options: FolderOptions) -> Source:
        """See `Importer.open`."""
        load_extra("PIL.Image", "reading images")
        reader = ImageReader(options, roles.known.get("image"))
        if roles.known and not any(path.is_dir() for path in paths):
            return _source([(path, 0) for path in paths], list(map(str, paths)), reader)
        folder = paths[0]
        if len(paths) > 1 or not folder.is_dir():
            raise DataError(
                "is not one folder",
                file=", ".join(map(str, paths[:4])),
                remedy="arrange images as folder/class/x.png",
            )
        if options.masks:
            return _masked(folder, Path(options.masks), reader)
        return _classified(folder, reader, trained=bool(roles.known))


def _classified(folder: Path, reader: ImageReader, *, trained: bool) -> Source:
    """Images in class folders; for a trained model those anywhere, where some are in none."""
    left_out = SkippedFiles()
    names: dict[str, list[Path]] = {}
    with reading(folder):
        inside = sorted(folder.iterdir())
    for path in inside:
        if not path.is_dir():
            if path.suffix.lower() in IMAGE_SUFFIXES and not is_hidden(path.name):
                left_out.loose.append(str(path))
        elif is_hidden(path.name):
            left_out.hidden.append(path.name)
        else:  # macOS writes a letter with an accent as two characters
            names.setdefault(normalize("NFC", path.name), []).append(path)
    if trained and left_out.loose:
        names, left_out.loose = {}, []
    classes = tuple(sorted(names))
    files = [
        (path, number)
        for number, name in enumerate(classes)
        for each in names[name]
        for path in find_images(each, left_out)
    ]
    labeled = bool(files)
    if trained and not labeled:
        files = [(path, 0) for path in find_images(folder, left_out)]
    if not files:
        raise DataError(
            "holds no class folders with images",
            file=folder,
            remedy=_name_files(folder) or "arrange it as folder/class/image.png",
        )
    if not trained:
        _check_classes(classes, folder)
    keys = [str(path.relative_to(folder)) for path, _ in files]
    source = _source(files, keys, reader, classes if labeled else None)
    return replace(source, notes=left_out.notes())


def _name_files(folder: Path) -> str:
    """What to type for a folder of other files, as of tables."""
    suffixes = {one.suffix for one in folder.iterdir() if one.is_file() and one.suffix}
    if not suffixes or any(suffix.lower() in IMAGE_SUFFIXES for suffix in suffixes):
        return ""
    every = " ".join(f"{shlex.quote(str(folder))}/*{suffix}" for suffix in sorted(suffixes))
    return f"name the files in it, as in {every}; images are arranged as folder/class/image.png"


def _check_classes(names: Sequence[str], folder: Path) -> None:
    """Refuse folders whose names say that they are something else."""
    found = {name.lower() for name in names}
    if found <= _PARTS:
        what = "parts of a data set"
        remedy = f"shard each on its own, as {folder / names[-1]}"
    elif len(found) > 1 and found <= _MASKED:
        what, remedy = "images and their masks", "name both: mpidl shard IMAGES --masks MASKS"
    else:
        return
    raise DataError(
        f"its folders {', '.join(names)} are {what} by their names, not classes",
        file=folder,
        remedy=remedy,
    )


def _masked(folder: Path, masks: Path, reader: ImageReader) -> Source:
    """Images anywhere in a folder, and their masks."""
    if not masks.is_dir():
        raise DataError(
            "is not a folder", file=masks, option="--masks", remedy="name the folder of the masks"
        )
    left_out = SkippedFiles()
    found = find_images(folder, left_out)
    inside = masks.resolve()
    places = {path.parent: path.parent.resolve() for path in found}  # files may be links
    images = [
        path
        for path in found
        if inside != places[path.parent] and inside not in places[path.parent].parents
    ]
    if found and not images:
        raise DataError(
            "holds images and masks together",
            file=masks,
            option="--masks",
            remedy="move the masks into a folder of their own",
        )
    if not images:
        raise DataError("holds no images", file=folder, remedy="name the folder of images")
    keys = [str(path.relative_to(folder)) for path in images]
    source = _source([(path, 0) for path in images], keys, reader)
    labels = Masks(masks, images, reader)

    def read(start: int, stop: int) -> Arrays:
        return {**source.read(start, stop), "mask": labels.read(start, stop)}

    return source.with_metadata({"mask": {"role": "label"}}, read=read, notes=left_out.notes())


def _source(
    files: list[tuple[Path, int]],
    keys: list[str],
    reader: ImageReader,
    classes: tuple[str, ...] | None = None,
) -> Source:
    """Images, with the numbers of their classes where these have names."""
    first = reader.read(files[0][0])

    def read(start: int, stop: int) -> Arrays:
        images = np.empty((stop - start, *first.shape), first.dtype)
        for row, (path, _) in enumerate(files[start:stop]):
            images[row] = reader.read(path)
        return {"image": images, "label": labels[start:stop]} if classes else {"image": images}

    def column(name: str, start: int, stop: int) -> NDArray[Any]:
        return labels[start:stop] if name == "label" else read(start, stop)[name]

    labels = np.array([number for _, number in files], np.int64)
    known: dict[str, FieldMetadata] = {"image": {"reference": reader.reference}}
    if not classes:
        return Source(len(files), read, known, keys=keys)
    known["label"] = {"class_names": classes}
    return Source(len(files), read, known, keys=keys, column=column)
