"""Recognizes file formats that have no importer, but example code (a recipe) in the manual."""

from __future__ import annotations

from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from mpidl.base.extras import PIP_INSTALL
from mpidl.data.sources.questions import RECIPES_PAGE, or_opener, suggest_opener
from mpidl.errors import DataError

_EXAMINED = 100  # entries of a folder that are examined
_SEQUENCES = (
    ". That recipe encodes DNA as one-hot arrays; for a model with a tokenizer, such as ESM, write "
    'each sequence as a line {"id": ..., "text": ...} of a JSONL file instead'
)


class FormatRecipe(NamedTuple):
    """A file format that users read with its usual library, following an example in the manual.

    Attributes:
        name: Name of the format, and the heading of its recipe.
        package: The library on PyPI.
        signature: Bytes that identify a file of this format, if any.
        offset: Position of the signature in the file.
        is_ragged: Whether samples differ in size, so that the recipe is a custom dataset.
    """

    name: str
    package: str
    suffixes: tuple[str, ...]
    signature: bytes = b""
    offset: int = 0
    is_ragged: bool = False


RECIPES = (
    FormatRecipe(
        "GRIB", "eccodes", (".grib", ".grib1", ".grib2", ".grb", ".grb1", ".grb2"), b"GRIB"
    ),
    FormatRecipe("NIfTI", "nibabel", (".nii",), b"n+1\0", 344),
    FormatRecipe("DICOM", "pydicom", (".dcm", ".dicom"), b"DICM", 128),
    FormatRecipe("FITS", "astropy", (".fits", ".fit", ".fts"), b"SIMPLE  ="),
    FormatRecipe("WAV", "soundfile", (".wav", ".wave", ".flac"), b"WAVEfmt ", 8),
    FormatRecipe("h5ad", "anndata", (".h5ad",)),
    FormatRecipe(
        "FASTA", "biopython", (".fasta", ".fa", ".fna", ".faa", ".ffn", ".fas"), is_ragged=True
    ),
    FormatRecipe("extxyz", "ase", (".extxyz", ".xyz"), is_ragged=True),
)


def find_recipe(path: Path) -> FormatRecipe | None:
    """Return the manual's example for reading a file's format, by suffix or by magic bytes."""
    name, head = path.name.lower(), b""
    for packed in (".gz", ".bz2", ".xz", ".fz"):
        name = name.removesuffix(packed)
    with suppress(OSError), open(path, "rb") as file:
        head = file.read(512)
    by_suffix = (recipe for recipe in RECIPES if name.endswith(recipe.suffixes))
    signed = (r for r in RECIPES if r.signature and head.startswith(r.signature, r.offset))
    return next(by_suffix, None) or next(signed, None)


def reject_recipe_format(path: Path) -> None:
    """Raise a `DataError` if a file's format has example code in the manual but no importer.

    The error points to the example. For a folder, the first files in it are checked.
    """
    files = islice(path.rglob("*"), _EXAMINED) if path.is_dir() else [path]
    for file in filter(Path.is_file, files):
        if recipe := find_recipe(file):
            what = f"is in the {recipe.name} format, which is read with its own library"
            remedy = f"{PIP_INSTALL} {recipe.package}, and {_describe_use(recipe)}"
            raise DataError(what, file=file, remedy=remedy)


def _describe_use(recipe: FormatRecipe) -> str:
    anchor = recipe.name.lower()
    if not recipe.is_ragged:
        return suggest_opener("read the file", anchor)
    dataset = (
        f"copy the recipe from {RECIPES_PAGE}#{anchor} into data.py, and name it as the input: "
        "mpidl shard data.py:NAME --arg path=PATH"
    )
    return or_opener(dataset, "read samples of one size") + _SEQUENCES * (recipe.name == "FASTA")
