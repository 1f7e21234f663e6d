"""Distributes files over the ranks for the seal, unseal and rewrap commands."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from mpidl.comm.context import init
from mpidl.comm.nodes.handshake import confirm_inputs, confirm_shared
from mpidl.data.schema.manifest import NAME, STATE, WORK, report_unpublished
from mpidl.errors import DataError, MpidlError
from mpidl.files.folders import list_temporary
from mpidl.files.lock import LOCK_NAME, check_unlocked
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
) -> list[tuple[Path, Done]]:
    """Apply `action` to each file, splitting the files over the ranks. Collective.

    Args:
        doing: Name of the activity, for error messages.
        paths: Files, or folders to search. Links, hidden files and partial files are skipped.
        out: Output folder that mirrors the input tree, or None to work in place.
        action: Called on one rank with a file and its output path.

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
        lambda: _numbered(_files(paths, out)), "looking for files", list[tuple[int, str, str]]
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


def _files(paths: Sequence[Path], out: Path | None) -> Iterator[tuple[Path, Path]]:
    """Yield each file with its path relative to the given folder."""
    for path in (*paths, *_frozen_to_copy(paths, out)):
        if path.is_dir():
            for file in sorted(path.rglob("*")):
                if file.name == WORK:
                    report_unpublished(file.parent)
                if file.is_file() and not _is_skipped(file, path):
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


def require_published(folders: Sequence[Path], *, accepts_sealed: bool) -> None:
    """Reject datasets with unpublished files, whose recipients only their writer can change.

    Args:
        accepts_sealed: Accept a dataset whose writer has encrypted all of these files.
    """
    for folder in folders:
        from mpidl.data.schema.unpublished import advise_publishing
        from mpidl.data.storage.folder import explaining_lock

        files = [*(folder / WORK).iterdir(), *folder.glob("*.partial")]
        if accepts_sealed:
            files = list(filter(_holds_plaintext, files))
        if files:
            report_unpublished(folder)
            state = "in plaintext" if accepts_sealed else "readable as before"
            raise DataError(
                f"the dataset is unfinished, and its files in {WORK} would stay {state}",
                file=folder,
                remedy=f"{advise_publishing(folder)}; then repeat this command",
            )
        if not (accepts_sealed and is_sealed(folder / STATE)):
            with explaining_lock():
                check_unlocked(folder)  # a running writer would add such files


def list_skipped_plaintext(paths: Sequence[Path]) -> list[str]:
    """Return the unencrypted files that `each_file` skips, and those of temporary folders."""
    files: list[Path] = []
    for path in filter(Path.is_dir, paths):
        files += [file for file in path.rglob("*") if _is_skipped(file, path)]
        for suffix in (".partial", ".old", ".kept"):
            for folder in list_temporary(path.resolve(), suffix):
                files += folder.rglob("*")
    return sorted(str(file) for file in files if _holds_plaintext(file))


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
