"""Writes the frozen weights of a run once, and removes them from its checkpoints."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from mpidl.backend import Array
from mpidl.checkpoint.file import frozen
from mpidl.checkpoint.file.format import SUFFIX, VERSION, FrozenFile, Meta, StateSpan
from mpidl.checkpoint.file.writer import begin_writing
from mpidl.checkpoint.snapshot.snapshot import Dataset, Snapshot
from mpidl.comm.context import Context
from mpidl.storage import choose_protection, is_sealed

MIN_BYTES = 64 << 10  # fewer frozen weights stay in the checkpoints


class FrozenStore:
    """The file of frozen weights in a folder of checkpoints.

    Args:
        seal_for: The recipients, see `choose_protection`.
    """

    def __init__(self, folder: Path, context: Context, seal_for: Sequence[str]) -> None:
        self._folder = folder
        self._context = context
        self._seal_for = seal_for
        self._reference: FrozenFile | None = None

    def start(self) -> None:
        """Begin a new run, whose first checkpoint writes the file."""
        self._reference = None

    def resume(self, meta: Meta) -> None:
        """Keep the file of a resumed checkpoint, unless it needs other recipients. Collective."""
        self._reference, reference = None, meta.frozen_file
        recipients = meta.config.get("security", {}).get("seal_for", ())
        if reference is None or set(recipients) != set(self._seal_for):
            return
        path = self._folder / frozen.frozen_name(reference.digest)
        is_encrypted = bool(choose_protection(self._seal_for, self._context, stored=True))
        if self._context.on_root(lambda: is_sealed(path) == is_encrypted, f"reading {path}", bool):
            self._reference = reference

    def split(
        self,
        snapshot: Snapshot,
        ranges: Sequence[tuple[int, int]],
        to_host: Callable[[Array], NDArray[Any]],
    ) -> Snapshot:
        """Return a snapshot without its frozen weights, and write these if need be. Collective.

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
            replace(snapshot.meta, version=VERSION, frozen_file=reference),
            snapshot.datasets | {"state": Dataset(sum(s.length for s in remaining), state.dtype)},
            [*pieces, *frozen.to_stored(of_state, remaining, "state")],
        )

    def _write(
        self,
        snapshot: Snapshot,
        spans: tuple[StateSpan, ...],
        to_host: Callable[[Array], NDArray[Any]],
    ) -> FrozenFile:
        state, path = snapshot.datasets["state"], self._folder / f"{frozen.FROZEN}{SUFFIX}"
        of_state = (piece for piece in snapshot.pieces if piece.dataset == "state")
        pieces = frozen.to_stored(of_state, spans, frozen.FROZEN)
        contents = Snapshot(
            Meta(VERSION, 0, 0, 0, {}, {}, {}, {}, None),
            {frozen.FROZEN: Dataset(sum(span.length for span in spans), state.dtype)},
            [piece._replace(values=to_host(piece.values)) for piece in pieces],
        )
        writing = begin_writing(path, contents, self._context, seal_for=self._seal_for)
        writing.finish()
        return FrozenFile(self._context.bcast_object(writing.digest, str), state.size, spans)
