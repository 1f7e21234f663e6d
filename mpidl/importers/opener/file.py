"""Defines `OpenedFile`, the path of a file together with the results of the user's function."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from pathlib import Path, PosixPath
from typing import Any, Literal

from mpidl.base.messages import list_names
from mpidl.data.schema.plan import OpenerPlan
from mpidl.errors import DataError

ResultKind = Literal["Dataset", "DataFrame", "dict"]


@dataclass(frozen=True)
class FileResults:
    """The results of the function for one file.

    Attributes:
        names: The variables or columns, which all these results have.
        loaders: Each returns one result as an undecoded Dataset, an Arrow table or a dict.
        origin: The function and its source line, for messages.
        plan: The function as a dataset stores it; None for an object of the calling program.
    """

    kind: ResultKind
    names: frozenset[str]
    loaders: Sequence[Callable[[], Any]]
    origin: str = ""
    plan: OpenerPlan | None = None


class OpenedFile(PosixPath):
    """The user's path, for messages and origins. Importers read `results` instead of the file."""

    results: FileResults


def with_results(path: Path | str, results: FileResults) -> Path:
    """Return a path for which the importers read `results`."""
    opened = OpenedFile(path)
    opened.results = results
    return opened


def find_results(path: Path) -> FileResults | None:
    """Return the results that stand for a file; None if the file itself is read."""
    return getattr(path, "results", None)  # a derived path, such as its parent, has none


def require_results(path: Path) -> FileResults:
    """Return the results of a path from `with_results`."""
    assert isinstance(path, OpenedFile)
    return path.results


def other_variables_error(
    path: Path, origin: str, names: Collection[str], expected: Collection[str], reference: str
) -> DataError:
    """Return the error for a result whose variables differ from the result `reference`."""
    differences = {"lacks": set(expected) - set(names), "adds": set(names) - set(expected)}
    text = " and ".join(f"{verb} {list_names(sorted(n))}" for verb, n in differences.items() if n)
    remedy = "give the same variables in every result, or omit this file"
    if all(differences.values()):
        remedy += "; if some files have the labels of the others, give them to --label-files"
    what = f"the result of {origin} {text}, compared with {reference}"
    return DataError(what, file=path, option="--open", remedy=remedy)
