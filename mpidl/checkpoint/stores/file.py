"""Stores snapshots as checkpoint files, with the frozen weights in one shared file."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from mpidl.backend import Array
from mpidl.base.files.outages import retrying
from mpidl.base.log import current_writer, logger, route_messages
from mpidl.checkpoint.file import frozen
from mpidl.checkpoint.file.format import (
    SUFFIX,
    ExternalFile,
    FrozenFile,
    Meta,
    StateSpan,
    StoredTensor,
)
from mpidl.checkpoint.file.loader import load_newest, load_snapshot
from mpidl.checkpoint.file.writer import Writing, begin_writing
from mpidl.checkpoint.restarts import give_up_bad, note_restart
from mpidl.checkpoint.retention import (
    PROVISIONAL,
    adopt,
    best_interval,
    checkpoint_path,
    list_checkpoints,
    retain,
    set_aside_later,
    step_in_name,
)
from mpidl.checkpoint.snapshot.pieces import ArrayPiece, Dataset, Snapshot
from mpidl.checkpoint.stores.node_memory import local_disk
from mpidl.collectives.schedule import block_range
from mpidl.comm.context import Context
from mpidl.config import CheckpointConfig
from mpidl.data.admission import DataAccess
from mpidl.errors import MpidlError
from mpidl.storage import choose_protection, is_sealed, requiring

MIN_BYTES = 64 << 10  # fewer frozen weights stay in the checkpoints


class FrozenStore:
    """Writes the file of frozen weights that the checkpoints of a run share.

    Args:
        seal_for: The recipients, see `choose_protection`.

    Attributes:
        external: The file of the model's external parameters, if it has any.
    """

    def __init__(self, folder: Path, context: Context, seal_for: Sequence[str]) -> None:
        self._folder = folder
        self._context = context
        self._seal_for = seal_for
        self._lost: set[str] = set()  # digests of deleted files
        self._reference: FrozenFile | None = None
        self.external: ExternalFile | None = None

    def start(self) -> None:
        """Begin a new run. Its first checkpoint will write the files of frozen weights."""
        self._reference = self.external = None

    def resume(self, meta: Meta) -> None:
        """Reuse the resumed run's frozen weights, unless encryption changed. Collective."""
        self._reference = meta.frozen_file if self._is_reusable(meta.frozen_file, meta) else None
        self.external = meta.external if self._is_reusable(meta.external, meta) else None

    def _is_reusable(self, reference: frozen.Reference | None, meta: Meta) -> bool:
        recipients = meta.config.get("security", {}).get("seal_for", ())
        if reference is None or set(recipients) != set(self._seal_for):
            return False
        path = self._folder / frozen.frozen_name(reference.digest)
        is_encrypted = bool(choose_protection(self._seal_for, self._context, stored=True))
        was_encrypted = self._context.on_root(partial(is_sealed, path), f"reading {path}", bool)
        return was_encrypted == is_encrypted

    def forget_missing(self) -> None:
        """Make the next checkpoint write the files again that have been deleted. Collective."""
        if self._is_missing(self._reference):
            self._reference = None
        if self._is_missing(self.external):
            self.external = None

    def _is_missing(self, reference: frozen.Reference | None) -> bool:
        if reference is None:
            return False
        path = self._folder / frozen.frozen_name(reference.digest)
        if self._context.on_root(retrying(path.exists), f"looking for {path}", bool):
            return False
        self._lost.add(reference.digest)
        if self._context.is_root:
            logger.warning(f"{path} is missing, perhaps after a purge: writing it again")
        return True

    def save_external(self, weights: Any) -> ExternalFile:
        """Write a model's `ExternalWeights` unless their file exists. Collective.

        Each rank writes one block of each tensor: its shard, if the tensor is sharded.
        """
        if self.external is None:
            tensors, pieces, size, context = {}, [], 0, self._context
            with context.fail_together("saving the frozen weights"):
                for name, tensor in weights.values.items():
                    share = block_range(context.rank, context.size, tensor.nbytes)
                    start, stop = weights.find_saved_range(name, share)
                    block = weights.read_block(name, start, stop)
                    if start < stop:
                        pieces.append(ArrayPiece(frozen.FROZEN, size + start, block))
                    tensors[name] = StoredTensor(size, *weights.describe(name))
                    size += tensor.nbytes
            self.external = ExternalFile(self._write_file(Dataset(size, "|u1"), pieces), tensors)
        return self.external

    def split(
        self,
        snapshot: Snapshot,
        ranges: Sequence[tuple[int, int]],
        to_host: Callable[[Array], NDArray[Any]],
    ) -> Snapshot:
        """Remove the frozen weights from a snapshot, saving them separately once. Collective.

        Args:
            ranges: The ascending ranges of the state that have not changed during this job.
        """
        state = snapshot.datasets.get("state")
        nbytes = sum(b - a for a, b in ranges) * np.dtype(state.dtype).itemsize if state else 0
        if state is None or nbytes < MIN_BYTES:
            return snapshot
        if self._reference is None:
            self._reference = self._write(snapshot, frozen.pack_spans(ranges), to_host)
        spans = [
            StateSpan(low, span.stored + low - span.start, high - low)
            for span in self._reference.spans
            for start, stop in ranges
            if (low := max(start, span.start)) < (high := min(stop, span.start + span.length))
        ]
        reference = replace(self._reference, spans=tuple(spans))
        remaining = frozen.remaining_spans(reference)
        pieces = [piece for piece in snapshot.pieces if piece.dataset != "state"]
        of_state = (piece for piece in snapshot.pieces if piece.dataset == "state")
        return Snapshot(
            replace(snapshot.meta, frozen_file=reference),
            snapshot.datasets | {"state": Dataset(sum(s.length for s in remaining), state.dtype)},
            [*pieces, *frozen.to_stored(of_state, remaining, "state")],
        )

    def _write(
        self,
        snapshot: Snapshot,
        spans: tuple[StateSpan, ...],
        to_host: Callable[[Array], NDArray[Any]],
    ) -> FrozenFile:
        state = snapshot.datasets["state"]
        of_state = (piece for piece in snapshot.pieces if piece.dataset == "state")
        pieces = frozen.to_stored(of_state, spans, frozen.FROZEN)
        dataset = Dataset(sum(span.length for span in spans), state.dtype)
        on_host = [piece._replace(values=to_host(piece.values)) for piece in pieces]
        return FrozenFile(self._write_file(dataset, on_host), state.size, spans)

    def _write_file(self, dataset: Dataset, pieces: list[ArrayPiece]) -> str:
        """Write a file of frozen weights, and return its digest."""
        path = self._folder / f"{frozen.FROZEN}{SUFFIX}"
        contents = Snapshot(Meta.of({}), {frozen.FROZEN: dataset}, pieces)
        writing = begin_writing(path, contents, self._context, seal_for=self._seal_for)
        writing.finish()
        if self._context.is_root and self._lost and writing.digest not in self._lost:
            logger.warning(
                "earlier checkpoints, which may include best.h5, cannot use the new file of frozen "
                "weights, because the ranks or the frozen weights have changed since the first"
            )
        return self._context.bcast_object(writing.digest, str)


class FileStore:
    """Saves and loads the checkpoint files of a run. Its methods are collective.

    Args:
        folder: The checkpoint directory.
        config: The `[checkpoint]` settings.
        seal_for: Recipients for whom the files are encrypted, if any.
        background: Write in a thread while training continues.

    Attributes:
        saved: The newest complete file that this job has written or read.
        has_failed: Whether the latest checkpoint could not be written.
        save_count: The calls of `save` in this job.
        streamed: Keep no copy of the parameters and optimizer buffers of a file that is loaded.
        frozen: The file of frozen weights.
    """

    def __init__(
        self,
        folder: Path,
        context: Context,
        config: CheckpointConfig,
        access: DataAccess,
        seal_for: tuple[str, ...],
        background: bool,
    ) -> None:
        self.folder = folder
        self.saved: Path | None = None
        self.has_failed = False
        self.save_count = 0
        self.streamed = False
        self.frozen = FrozenStore(folder, context, seal_for)
        self._context = context
        self._config = config
        self._access = access
        self._seal_for = seal_for
        self._background = background
        self._writing: Writing | None = None
        self._then: Callable[[], None] = lambda: None  # once that is complete
        self._begun = time.monotonic()
        self._cost = 0.0  # seconds that the run has lost for the newest file
        self._suggested = False
        with context.fail_together("looking for checkpoint.local"):
            self._local = str(local_disk(config.local) or "")

    # --- saving ---
    def save(
        self,
        snapshot: Snapshot,
        *,
        best: bool = False,
        since: float | None = None,
        then: Callable[[], None] = lambda: None,
    ) -> None:
        """Start writing a checkpoint. With background writing, `advance` completes it.

        Args:
            snapshot: This rank's snapshot in host memory. Must be a copy for background writing.
            best: Also link the checkpoint as best.h5.
            since: `time.monotonic()` at which training paused for this checkpoint. If None, now.
            then: Called once the file is complete.
        """
        self.finish()
        since = time.monotonic() if since is None else since
        path, chosen = checkpoint_path(self.folder, snapshot.meta.step), self._config
        self._then = then
        self.has_failed = True  # unless the next call returns
        self._writing = begin_writing(
            path,
            snapshot,
            self._context,
            partial(retain, path, keep=chosen.keep, every=chosen.keep_every, best=best),
            background=self._background,
            seal_for=self._seal_for,
            local=self._local,
        )
        self.has_failed = False
        self._begun = time.monotonic()
        self._cost = self._begun - since
        self.save_count += 1
        if not self._background:
            self.finish()

    def save_provisional(self, snapshot: Snapshot) -> None:
        """Write a checkpoint that `save` will replace, and wait for it. No file is deleted."""
        path = checkpoint_path(self.folder, snapshot.meta.step)
        begin_writing(path, snapshot, self._context, seal_for=self._seal_for).finish()
        self.mark_provisional()

    def mark_provisional(self) -> None:
        """Let a new run move the only checkpoint aside, until another one is written."""
        if self._context.is_root:
            with suppress(OSError):  # it then counts as an ordinary checkpoint
                (self.folder / PROVISIONAL).touch()

    @property
    def is_due(self) -> bool:
        """Whether `checkpoint.every_minutes` have passed since the last checkpoint."""
        return self.seconds_until_due < 0

    @property
    def seconds_until_due(self) -> float:
        """The time until `is_due`; infinite without `checkpoint.every_minutes`."""
        minutes = self._config.every_minutes
        return self._begun + 60 * minutes - time.monotonic() if minutes else math.inf

    @property
    def written(self) -> float:
        """The progress of this rank's background write, as a flag to sum over all ranks.

        The value is 1 once this rank's background task is done. Call `advance` when the sum over
        all ranks reaches the number of ranks. If the task has failed, the value is the number of
        ranks, so that a single failure triggers `advance`.
        """
        if self._writing is None or not self._writing.is_ready:
            return 0.0
        return float(self._context.size if self._writing.has_failed else 1)

    def advance(self) -> None:
        """Wait for the current background task, and start the next one.

        Raises:
            CheckpointError: It could not be written; on all ranks.
        """
        writing = self._writing
        if writing is None:
            return
        started, self._writing = time.monotonic(), None
        try:
            complete = writing.advance()
        except MpidlError:
            self.has_failed = True
            raise
        self._cost += time.monotonic() - started
        if not complete:
            self._writing = writing
            return
        self.saved = writing.path
        self._suggest_interval()
        self._then()

    def finish(self) -> None:
        """Wait for the file that is being written, if there is one."""
        while self._writing is not None:
            self.advance()

    def abandon(self) -> None:
        """Stop writing an unfinished checkpoint after a rank failure. Not collective."""
        if self._writing is not None:
            self._writing.abandon()

    def _suggest_interval(self) -> None:
        """Log the optimal checkpoint interval once, based on the cost of the first file."""
        hours = self._config.failure_hours
        if hours and not self._suggested:
            self._suggested = True
            minutes = best_interval(self._cost, 3600 * hours) / 60
            logger.info(
                f"a checkpoint costs {self._cost:.2g} s of the run; with a failure every "
                f"{hours:g} h, checkpoint.every_minutes = {minutes:.2g} loses the least time"
            )

    # --- resuming ---

    def newest_here(self) -> int:
        """Return the step of the newest checkpoint, or -1 if there is none. Not collective."""
        return max(map(step_in_name, list_checkpoints(self.folder)[:1]), default=-1)

    def load(self, file: Path | None = None) -> list[Snapshot]:
        """Read and verify a checkpoint in parallel, and return this rank's share.

        Args:
            file: The checkpoint, possibly of another run. If None, the newest intact one.

        Raises:
            CheckpointError: No checkpoint is usable.
        """
        context = self._context
        with requiring(bool(self._seal_for)):
            if file is not None:
                self.saved = file
                return [load_snapshot(file, context, self._access.file, streamed=self.streamed)]
            give_up = partial(give_up_bad, self.folder)
            context.on_root(give_up, f"looking into {self.folder}")
            with route_messages(current_writer() if context.is_root else None):
                self.saved, snapshot = load_newest(
                    self.folder, context, self._access.file, streamed=self.streamed
                )
            return [snapshot]

    def go_on(self, step: int) -> bool:
        """Make the checkpoint that was just loaded the newest checkpoint of the run.

        Returns:
            Whether checkpoints of later steps existed and were renamed.
        """
        loaded, later = self.saved, list[Path]()
        assert loaded is not None

        @retrying
        def tidy() -> Path:
            later.extend(set_aside_later(self.folder, loaded, step))
            self.remove_unfinished()
            adopted = adopt(self.folder, loaded, step)
            note_restart(adopted)
            return adopted

        self.saved = self._context.on_root(tidy, f"looking into {self.folder}", Path)
        return bool(later)

    def remove_unfinished(self) -> None:
        """Delete the partial files of killed jobs or ranks. Not collective."""
        for unfinished in self.folder.glob("*.h5.partial"):
            unfinished.unlink()
