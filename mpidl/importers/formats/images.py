"""Importers of images: class folders, images with masks, TIFF stacks, and Hugging Face files."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any
from unicodedata import normalize

import numpy as np
from msgspec import structs
from numpy.typing import NDArray

from mpidl.base.extras import load_extra
from mpidl.base.files import reading
from mpidl.comm.context import Context
from mpidl.data.schema.field import Arrays, FieldMetadata
from mpidl.data.schema.manifest import suggest_splits
from mpidl.data.sources.questions import or_opener
from mpidl.data.sources.source import Importer, ReadRequest, Roles, Source
from mpidl.data.storage.hdf5 import is_hdf5
from mpidl.errors import DataError
from mpidl.importers.common.image_decoding import (
    IMAGE_SUFFIXES,
    ImageOptions,
    ImageReader,
    Masks,
    SkippedFiles,
    find_images,
    is_hidden,
    walk_files,
)
from mpidl.importers.common.labels import choose_classes, with_case_rule
from mpidl.importers.common.tiff import Raster, read_tiff
from mpidl.importers.formats.recipes import reject_recipe_format
from mpidl.importers.formats.roles import with_absent_drops
from mpidl.importers.formats.tabular import ParquetImporter

# If all subfolders have such names, they are splits, or images and masks, instead of classes
_PARTS = {"train", "training", "test", "testing", "val", "valid", "validation"}
_NOTES = {"", ".txt", ".md", ".csv", ".json", ".xml", ".yaml", ".db"}  # suffixes beside images
_MASKED = {"image", "images", "img", "imgs", "mask", "masks"}
_TIFF = (".tif", ".tiff")
_PAGES = "pages"  # key in `Field.reference` if each page of a TIFF stack is a sample


class FolderOptions(ImageOptions, frozen=True):
    """How to read folders of images.

    Attributes:
        masks: Folder with a segmentation mask for each image, whose pixel values are class indices.
            The masks become the label instead of the folder names. For a TIFF stack: the stack of
            its masks.
    """

    masks: str | None = None


class ImagesImporter(Importer):
    """Imports images from one subfolder per class. Classes are numbered in alphabetical order.

    Images in nested folders belong to the enclosing class folder. Hidden files and folders are
    skipped. If all images are directly in the top folder, they have no label. Images for a trained
    model may also be listed as paths.
    """

    INPUT = "a folder of images, with one subfolder per class if any, or TIFF stacks (needs Pillow)"

    Options = FolderOptions

    @classmethod
    def accepts(cls, path: Path) -> bool:
        return path.is_dir() or path.suffix.lower() in IMAGE_SUFFIXES

    @classmethod
    def open(cls, paths: Sequence[Path], roles: Roles, options: FolderOptions) -> Source:
        return with_absent_drops(cls._open_images(paths, roles, options), roles)

    @staticmethod
    def _open_images(paths: Sequence[Path], roles: Roles, options: FolderOptions) -> Source:
        load_extra("PIL.Image", "reading images")
        reader = ImageReader.for_roles(options, roles)
        are_tiffs = all(path.is_file() and path.suffix.lower() in _TIFF for path in paths)
        if are_tiffs and (not roles.known or _PAGES in roles.known.get("image", {})):
            return _stacked(paths, options.masks, reader)
        if roles.known and not any(path.is_dir() for path in paths):
            return _source([(path, 0) for path in paths], list(map(str, paths)), reader)
        folder = paths[0]
        if len(paths) > 1 or not folder.is_dir():
            raise DataError(
                "expected the images in one folder",
                file=", ".join(map(str, paths[:4])),
                remedy=or_opener(
                    "arrange images as folder/class/x.png", "read each image and its label"
                ),
            )
        if options.masks:
            return _masked(folder, Path(options.masks), reader)
        return _classified(folder, reader, roles)


def _classified(folder: Path, reader: ImageReader, roles: Roles) -> Source:
    """Return the images in one subfolder per class, or all images if there is no such subfolder.

    For a trained model, images in the top folder show that its subfolders are no classes.
    """
    trained = bool(roles.known)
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
            names.setdefault(normalize("NFC", path.name.strip() or path.name), []).append(path)
    if trained and left_out.loose:
        names, left_out.loose = {}, []
    images = {
        name: [path for each in folders for path in find_images(each, left_out)]
        for name, folders in sorted(names.items())
    }
    counts = {name: len(paths) for name, paths in images.items()}
    classes, number_of = choose_classes(counts, "label", roles, str(folder))
    files = [(path, number_of[name]) for name, paths in images.items() for path in paths]
    labeled = bool(files)
    if not labeled and (trained or _is_mostly_images(folder, len(left_out.loose))):
        left_out.loose = []
        files = [(path, 0) for path in find_images(folder, left_out)]
    if not files:
        reject_recipe_format(folder)
        if remedy := suggest_splits(folder):
            raise DataError("expected one dataset, but got its splits", file=folder, remedy=remedy)
        raise DataError(
            "holds no class folders with images",
            file=folder,
            remedy=or_opener(
                _name_files(folder) or "arrange it as folder/class/image.png",
                "read each image and its label",
            ),
        )
    if labeled and not trained:
        _check_classes(classes, folder)
    keys = [str(path.relative_to(folder)) for path, _ in files]
    source = _source(files, keys, reader, classes if labeled else None)
    source = with_case_rule(source, "label", roles.plan.case_rule("label"))
    notes = [*left_out.notes(), *source.notes]
    if not (labeled or trained or roles.is_side):
        notes.append(
            "the images get no label; for classes, arrange them as folder/class/image.png, give "
            "a table to --label-files, or read each image and its label in a function for --open"
        )
    return replace(source, notes=tuple(notes))


def _is_mostly_images(folder: Path, images: int) -> bool:
    """Return whether the images in a folder are its samples, and not plots of other data."""
    if not images:
        return False
    others = [
        path
        for path in walk_files(folder)
        if path.suffix.lower() not in IMAGE_SUFFIXES and not is_hidden(path.name)
    ]
    are_notes = all(path.suffix.lower() in _NOTES and not is_hdf5(path) for path in others)
    return not others or (are_notes and images >= max(len(others), 2))


def _name_files(folder: Path) -> str:
    """Return a remedy that names the files in a folder without images; "" if it has images."""
    suffixes = {path.suffix for path in folder.iterdir() if path.is_file() and path.suffix}
    if not suffixes or any(suffix.lower() in IMAGE_SUFFIXES for suffix in suffixes):
        return ""
    every = " ".join(f"{shlex.quote(str(folder))}/*{suffix}" for suffix in sorted(suffixes))
    return f"name the files in it, as in {every}; images are arranged as folder/class/image.png"


def _check_classes(names: Sequence[str], folder: Path) -> None:
    """Reject subfolders whose names suggest splits or masks instead of classes."""
    lowercase = {name.lower() for name in names}
    if lowercase <= _PARTS:
        what = "parts of a dataset"
        remedy = f"shard each on its own, such as {folder / names[-1]}"
    elif len(lowercase) > 1 and lowercase <= _MASKED:
        what, remedy = "images and their masks", "name both: mpidl shard IMAGES --masks MASKS"
    else:
        return
    raise DataError(
        f"expected one subfolder per class, but the names {', '.join(names)} suggest that the "
        f"subfolders are {what}, not classes",
        file=folder,
        remedy=remedy,
    )


def _masked(folder: Path, masks: Path, reader: ImageReader) -> Source:
    """Return the images below a folder, labeled by their masks."""
    if not masks.is_dir():
        raise DataError(
            "is not a folder", file=masks, option="--masks", remedy="name the folder of the masks"
        )
    left_out = SkippedFiles()
    candidates = find_images(folder, left_out)
    inside = masks.resolve()
    places = {path.parent: path.parent.resolve() for path in candidates}  # files may be links
    images = [
        path
        for path in candidates
        if inside != places[path.parent] and inside not in places[path.parent].parents
    ]
    if candidates and not images:
        raise DataError(
            "the mask folder holds the images too: images and masks must be separate",
            file=masks,
            option="--masks",
            remedy="move the masks into a folder of their own, and give that to --masks; the mask "
            "of an image NAME.jpg must be called NAME.png or NAME_mask.png",
        )
    if not images:
        reject_recipe_format(folder)
        raise DataError("holds no images", file=folder, remedy="name the folder of images")
    keys = [str(path.relative_to(folder)) for path in images]
    source = _source([(path, 0) for path in images], keys, reader)
    labels = Masks.in_folder(masks, images, reader)

    def read(start: int, stop: int) -> Arrays:
        return {**source.read(start, stop), "mask": labels.read(start, stop)}

    notes = (*left_out.notes(), *source.notes)
    return source.with_metadata({"mask": {"role": "label"}}, read=read, notes=notes)


def _stacked(paths: Sequence[Path], masks: str | None, reader: ImageReader) -> Source:
    """Return a source in which each page of the multi-page TIFF files is a sample, in memory."""
    pages = [page for path in paths for page in _read_pages(path)]
    first = reader.from_raster(pages[0][1], pages[0][0])
    labels = _stacked_masks(Path(masks), pages, reader) if masks else None

    def read(start: int, stop: int) -> Arrays:
        images = np.empty((stop - start, *first.shape), first.dtype)
        for row, (path, page) in enumerate(pages[start:stop]):
            images[row] = reader.from_raster(page, path)
        return {"image": images, "mask": labels.read(start, stop)} if labels else {"image": images}

    note = "each page is a sample; for one sample per file, arrange the files as folder/class/x.tif"
    source = Source(
        len(pages),
        read,
        {"mask": {"role": "label"}} if labels else {},
        notes=(note,),
        keys=[str(path) for path, _ in pages],
    )
    reference = {**reader.reference, _PAGES: "samples"}
    return reader.describe(source).with_metadata({"image": {"reference": reference}})


def _read_pages(path: Path) -> list[tuple[Path, Raster]]:
    """Return the pages of a TIFF file, each with a name such as stack.tif:7."""
    raster = read_tiff(path)
    pages = [(Path(f"{path}:{index}"), raster.page(index)) for index in range(raster.pages)]
    return pages or [(path, raster)]


def _stacked_masks(path: Path, pages: Sequence[tuple[Path, Raster]], reader: ImageReader) -> Masks:
    """Return the segmentation masks of `pages`, from the multi-page TIFF file at `path`."""
    masks = _read_pages(path) if path.is_file() else []
    wanted, actual = ([page.pixels.shape[-2:] for _, page in each] for each in (pages, masks))
    if actual != wanted:
        raise DataError(
            f"must be a TIFF stack of {len(pages)} masks of {wanted[0]} pixels, but has "
            f"{len(masks)}" + "".join(f" of {size}" for size in actual[:1]),
            file=path,
            option="--masks",
            remedy=or_opener(
                "name a stack with one mask for each page", "pair the images and masks"
            ),
        )

    def load(index: int) -> tuple[Path, NDArray[Any]]:
        name, page = masks[index]
        return name, reader.fit_mask(page.channels_last(), name)

    return Masks(len(masks), load)


def _source(
    files: list[tuple[Path, int]],
    keys: list[str],
    reader: ImageReader,
    classes: tuple[str, ...] | None = None,
) -> Source:
    """Return a source over (path, class index) pairs, with labels if `classes` is given."""
    probed: dict[Any, NDArray[Any]] = {}  # the first image of each split is read for its shape

    def decode(path: Any) -> NDArray[Any]:
        image = probed[path] if path in probed else reader.read(path)
        return probed.setdefault(path, image) if len(probed) < 4 else image

    first = decode(files[0][0])

    def read(start: int, stop: int) -> Arrays:
        images = np.empty((stop - start, *first.shape), first.dtype)
        for row, (path, _) in enumerate(files[start:stop]):
            images[row] = decode(path)
        return {"image": images, "label": labels[start:stop]} if classes else {"image": images}

    def column(name: str, start: int, stop: int) -> NDArray[Any]:
        return labels[start:stop] if name == "label" else read(start, stop)[name]

    labels = np.array([number for _, number in files], np.int64)
    if not classes:
        return reader.describe(Source(len(files), read, keys=keys))
    known: dict[str, FieldMetadata] = {"label": {"class_names": classes}}
    return reader.describe(Source(len(files), read, known, keys=keys, column=column))


class RecordOptions(ImageOptions, frozen=True):
    """How to read image and text columns.

    Attributes:
        text: Comma-separated names of the columns that hold free text (default: "text", if there
            are no images).
        template: Build the model's input from fields, as for CSV files.
        encoding: Encoding of a text file without a byte order mark, such as cp1252 (default:
            UTF-8).
    """

    text: str | None = None
    template: tuple[str, ...] = ()
    encoding: str | None = None


class HuggingFaceImporter(Importer):
    """Imports each image or text column as a field, and one label column."""

    INPUT = "Parquet, Arrow or JSONL files with columns of images, text or chat messages"
    SUFFIXES = ParquetImporter.SUFFIXES
    COLLECTIVE = HEEDS_ROLES = True
    Options = RecordOptions

    @classmethod
    def accepts(cls, path: Path) -> bool:
        return ParquetImporter.accepts(path)

    @classmethod
    def claims(cls, request: ReadRequest) -> bool:
        """Claim the columnar files that hold images or text."""
        if not cls.accepts(request.paths[0]):
            return False
        from mpidl.importers.formats.huggingface import choose_format  # imports pyarrow

        return choose_format(request) == "huggingface"

    @classmethod
    def open(
        cls,
        paths: Sequence[Path],
        roles: Roles,
        options: RecordOptions,
        context: Context | None = None,
    ) -> Source:
        from mpidl.importers.formats.huggingface import open_records  # imports pyarrow

        return open_records(paths, roles, options, structs.asdict(options), context)
