"""Distributes files over the ranks for the seal, unseal and rewrap commands."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from contextlib import suppress
from pathlib import Path

from mpidl.base.files.folders import list_temporary
from mpidl.base.files.lock import LOCK_NAME, check_unlocked
from mpidl.base.log import logger
from mpidl.comm.context import init
from mpidl.comm.nodes.handshake import confirm_inputs, confirm_shared
from mpidl.data.schema.manifest import NAME, STATE, WORK, report_unpublished
from mpidl.errors import DataError, MpidlError
from mpidl.security.sealing.files import JOURNAL
from mpidl.storage import current_operation
from mpidl.storage.sealed import SUFFIX, is_sealed

Done = bool | str | tuple[str, ...]  # result of processing one file


def each_file(
    doing: str,
    paths: Sequence[Path],
    out: Path | None,
    action: Callable[[Path, Path], Done],
    *,
    quiet: bool,
    skipped: Set[Path] = frozenset(),
) -> list[tuple[Path, Done]]:
    """Apply `action` to each file, splitting the files over the ranks. Collective.

    Args:
        doing: Name of the activity, for error messages.
        paths: Files, or folders to search. Links, hidden files and partial files are skipped.
        out: Output folder that mirrors the input tree, or None to work in place.
        action: Called on one rank with a file and its output path.
        skipped: Folders whose files the search omits. Only the value of rank 0 counts.

    Returns:
        The (file, result) pairs of all ranks.

    Raises:
        MpidlError: On all ranks, if any action fails.
    """
    context = init()
    for folder in paths if out is None else [out]:
        confirm_shared(context, folder)
    confirm_inputs(context, paths)
    files = context.on_root(
        lambda: _numbered(_files(paths, out, skipped)),
        "looking for files",
        list[tuple[int, str, str]],
    )
    done = []
    with context.fail_together(doing):
        for number, name, below in files:
            if number % context.size != context.rank:
                continue
            path = Path(name)
            target = path if out is None else out / below
            target.parent.mkdir(parents=True, exist_ok=True)
            done.append((name, action(path, target)))
    parts = context.allgather_object(done, list[tuple[str, Done]])
    every = sorted((Path(name), result) for part in parts for name, result in part)
    for path, result in every:
        if result and context.is_root and not quiet:
            print(path if result is True else f"{path}: {result}")
    return every


def _numbered(files: Iterable[tuple[Path, Path]]) -> list[tuple[int, str, str]]:
    """Number the files by inode, so that all hard links to a file go to the same rank."""
    numbers: dict[tuple[int, int], int] = {}
    numbered = []
    for path, relative in files:
        status = path.stat()
        number = numbers.setdefault((status.st_dev, status.st_ino), len(numbers))
        numbered.append((number, str(path), str(relative)))
    return numbered


def _files(
    paths: Sequence[Path], out: Path | None, skipped: Set[Path]
) -> Iterator[tuple[Path, Path]]:
    """Yield each file with its path relative to the given folder."""
    for path in (*paths, *_frozen_to_copy(paths, out)):
        if path.is_dir():
            for file in sorted(path.rglob("*")):
                if file.name == WORK:
                    report_unpublished(file.parent)
                is_omitted = _is_skipped(file, path) or not skipped.isdisjoint(file.parents)
                if file.is_file() and not is_omitted:
                    yield file, file.relative_to(path)
        elif path.is_file():
            yield path, Path(path.name)
        else:
            raise DataError("the file does not exist", file=path, remedy="check the path")


def _is_skipped(file: Path, folder: Path) -> bool:
    is_hidden = any(part.startswith(".") for part in file.relative_to(folder).parts)
    return is_hidden or file.is_symlink() or file.suffix in (JOURNAL, ".partial")


def _holds_plaintext(file: Path) -> bool:
    if file.suffix in (JOURNAL, SUFFIX) or file.name.startswith(LOCK_NAME):
        return False
    return file.is_file() and file.stat().st_size > 0 and not is_sealed(file)


def find_unfinished_datasets(paths: Sequence[Path]) -> list[Path]:
    """Return the folders below `paths` in which a `ShardWriter` has not finished."""
    folders = []
    for work in (work for path in paths for work in path.rglob(WORK) if work.is_dir()):
        is_dataset = any((work.parent / name).exists() for name in (NAME, STATE))
        if is_dataset or work.parent.suffix == ".partial":  # its name before the first commit
            folders.append(work.parent)
    return folders


class UnfinishedDatasets:
    """Datasets with unpublished files, whose recipients only their writer can change.

    A command skips them, processes all other files, and then calls `reject`. Only rank 0 fills it.

    Args:
        accepts_sealed: Do not skip a dataset whose writer has encrypted all of these files.

    Attributes:
        errors: The reason for skipping each dataset that has commits.
        leftovers: The skipped temporary folders without a commit, which nobody can publish.
    """

    def __init__(self, *, accepts_sealed: bool) -> None:
        self._accepts_sealed = accepts_sealed
        self.errors: dict[Path, MpidlError] = {}
        self.leftovers: list[Path] = []

    def examine(self, folders: Iterable[Path]) -> None:
        """Decide which results of `find_unfinished_datasets` to skip."""
        for folder in folders:
            try:
                self._require_published(folder)
            except MpidlError as error:
                if folder.suffix == ".partial" and not (folder / STATE).exists():
                    self.leftovers.append(folder)
                else:
                    self.errors[folder] = error

    def _require_published(self, folder: Path) -> None:
        from mpidl.data.schema.unpublished import advise_publishing
        from mpidl.data.storage.folder import explaining_lock

        files = [*(folder / WORK).iterdir(), *folder.glob("*.partial")]
        if self._accepts_sealed:
            files = list(filter(_holds_plaintext, files))
        if files:
            state = "in plaintext" if self._accepts_sealed else "readable as before"
            raise DataError(
                f"the dataset is unfinished, so it was skipped, and stays {state}",
                file=folder,
                remedy=f"{advise_publishing(folder)}; then repeat this command",
            )
        if not (self._accepts_sealed and is_sealed(folder / STATE)):
            with explaining_lock():
                check_unlocked(folder)  # a running writer would add such files

    @property
    def folders(self) -> set[Path]:
        return {*self.errors, *self.leftovers}

    def reject(self) -> None:
        """Raise the error of the last skipped path, after logging the other errors."""
        if self.errors:
            *others, last = self.errors.values()
            for error in others:
                logger.error(str(error))
            raise last


def list_skipped_plaintext(paths: Sequence[Path], unfinished: UnfinishedDatasets) -> list[str]:
    """Return the unencrypted files that `each_file` skips, and those of temporary folders.

    The datasets that `unfinished` rejects are omitted, since their files must not be deleted.
    """
    files = {file for folder in unfinished.leftovers for file in folder.rglob("*")}
    for path in filter(Path.is_dir, paths):
        files.update(file for file in path.rglob("*") if _is_skipped(file, path))
        for suffix in (".partial", ".old", ".kept"):
            for folder in list_temporary(path.resolve(), suffix):
                files.update(folder.rglob("*"))
    unreported = (file for file in files if unfinished.errors.keys().isdisjoint(file.parents))
    return sorted(str(file) for file in unreported if _holds_plaintext(file))


def _frozen_to_copy(paths: Sequence[Path], out: Path | None) -> list[Path]:
    """Return the files of frozen weights that the checkpoints in `paths` refer to.

    These files must be copied to `out` too. If `out` is None, the result is empty and a note is
    printed instead. All checkpoints of a run share such a file, so changing it in place could make
    the others unreadable.
    """
    from mpidl.checkpoint.file.frozen import PATTERN
    from mpidl.checkpoint.file.reader import frozen_files

    shared: set[Path] = set()
    for path in paths:
        if path.suffix == ".h5" and any(path.parent.glob(PATTERN)):
            with suppress(MpidlError):  # the command reports a file that it cannot open
                shared.update(file for file in frozen_files(path) if file.suffix == ".h5")
    others = sorted(shared.difference(paths))
    if out is not None:
        return others
    for file in others:
        current_operation().note(
            f"the frozen weights in {file} are skipped, because all checkpoints of the run share "
            "them: name that file too, or its folder"
        )
    return []
