"""Reads a checkpoint into the memory of all ranks: each reads and verifies its share, once.

So neither the number of ranks that wrote the file matters, nor how they had divided it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from itertools import groupby
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from mpidl.checkpoint.file.format import META, Meta, NotAdmitted, PartChecksum, compute_digest
from mpidl.checkpoint.file.reader import damaged, open_array, open_checkpoint, read_meta
from mpidl.checkpoint.retention import list_checkpoints, newest_intact
from mpidl.checkpoint.snapshot.snapshot import Dataset, Snapshot
from mpidl.collectives.schedule import block_range
from mpidl.comm.context import Context
from mpidl.errors import CheckpointError, SecurityError
from mpidl.storage import is_sealed

Admit = Callable[[Path], AbstractContextManager[Any]]


class _Head(msgspec.Struct, frozen=True):
    meta: Meta
    datasets: dict[str, Dataset]


def load_snapshot(
    path: Path, context: Context, admit: Admit = nullcontext, only: Collection[str] | None = None
) -> Snapshot:
    """This rank's share of a checkpoint, verified on all ranks. Collective.

    Args:
        admit: A block in which rank 0 may use a file.
        only: Names of the datasets that are wanted; None: all.

    Raises:
        DamagedCheckpoint: The file is not what was written; on all ranks, as the next.
        NotAdmitted: Rank 0 may not use it.
        CheckpointError: It cannot be read now, or not by this version.
        SecurityError: It is sealed for others.
    """
    activity = f"reading {path}"
    with ExitStack() as admitted:
        head: _Head | None = None
        with context.fail_together(activity):
            if context.is_root:
                with _admitting():
                    admitted.enter_context(admit(path))
                head = _read_head(path)
        head = context.bcast_object(head, _Head)
        meta, datasets = head.meta, head.datasets
        if only is not None:
            datasets = {name: one for name, one in datasets.items() if name in only}
        own = _choose_parts(meta, datasets, _readers(path, context), context.rank)
        made = Snapshot.allocate(
            meta, datasets, [(part.dataset, part.start, part.stop) for part in own]
        )
        with context.fail_together(activity):
            if own:
                _fill(path, made, own)
        with context.fail_together(activity), _admitting():
            admitted.close()
    return made


def load_newest(
    folder: Path, context: Context, warn: Callable[[str], None], admit: Admit = nullcontext
) -> tuple[Path, Snapshot]:
    """The newest checkpoint that is intact, as `newest_intact` chooses. Collective."""
    paths = context.on_root(lambda: list_checkpoints(folder), f"looking into {folder}", list[Path])
    return newest_intact(folder, paths, warn, lambda path: load_snapshot(path, context, admit))


@contextmanager
def _admitting() -> Iterator[None]:
    try:
        yield
    except SecurityError as error:
        raise NotAdmitted(
            error.what,
            where=error.location,
            remedy=error.remedy,
            setting=error.setting,
            file=error.file,
            option=error.option,
        ).with_rank(error.rank) from error


def _read_head(path: Path) -> _Head:
    """Metadata and datasets; the checksums are known to cover all data."""
    with open_checkpoint(path) as file:
        meta = read_meta(file, path)
        if meta.quantized is not None:
            raise CheckpointError(
                "is a quantized model, which only predicts",
                file=path,
                remedy="name a checkpoint of the run that it was made from",
            )
        found = {name: open_array(file, name, path) for name in file if name != META}
        datasets = {name: Dataset(one.size, one.dtype.str) for name, one in found.items()}
    covered = dict.fromkeys(datasets, 0)
    for part in sorted(meta.parts, key=lambda part: (part.dataset, part.start)):
        if covered.get(part.dataset) != part.start or part.stop < part.start:
            raise damaged(path, "its checksums do not cover its data")
        covered[part.dataset] = part.stop
    if any(covered[name] != one.size for name, one in datasets.items()):
        raise damaged(path, "its checksums do not cover its data")
    return _Head(meta, datasets)


def _readers(path: Path, context: Context) -> list[int]:
    """The ranks that can read the file: of a sealed one, those that have a key."""
    able = True
    if not context.is_root and is_sealed(path):
        try:
            with open_checkpoint(path):
                pass
        except SecurityError:
            able = False
    return [rank for rank, can in enumerate(context.allgather_object(able, bool)) if can]


def _choose_parts(
    meta: Meta, datasets: dict[str, Dataset], readers: Sequence[int], rank: int
) -> list[PartChecksum]:
    """What `rank` reads: about as many bytes as the others, one behind the other in the file."""
    if rank not in readers:
        return []
    parts = [part for part in meta.parts if part.dataset in datasets]
    ends = np.cumsum(
        [(p.stop - p.start) * np.dtype(datasets[p.dataset].dtype).itemsize for p in parts]
    )
    total = int(ends[-1]) if len(ends) else 0
    low, high = block_range(readers.index(rank), len(readers), total)
    return [part for part, end in zip(parts, ends.tolist(), strict=True) if low < end <= high]


def _fill(path: Path, made: Snapshot, parts: Sequence[PartChecksum]) -> None:
    """Read and verify parts, into the memory of the snapshot."""
    with open_checkpoint(path) as file:
        both = zip(parts, made.pieces, strict=True)
        for name, group in groupby(both, key=lambda pair: pair[0].dataset):
            dataset = open_array(file, name, path)
            for part, piece in group:
                if part.stop > part.start:
                    dataset.read_direct(piece.values, np.s_[part.start : part.stop])
                if compute_digest(piece.values) != part.sha256:
                    place = f"{name!r}[{part.start}:{part.stop}]"
                    raise damaged(path, f"the checksum of {place} is wrong")
