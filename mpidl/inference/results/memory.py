"""Holds the results of a batch job that has no output file, and therefore cannot resume."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.comm.context import Context
from mpidl.comm.objects import gather_to_root
from mpidl.inference.inputs.ids import Columns
from mpidl.inference.results.answers import KeptAnswers
from mpidl.inference.results.journal import ChunkNote
from mpidl.inference.results.layout import LENGTHS, PredictionLayout, split_ragged

Written = tuple[list[int], dict[str, list[Any]], list[ChunkNote]]


class MemoryStore:
    """Has the methods of `PredictionFile` that a job needs, but keeps the chunks in memory."""

    def __init__(self, layout: PredictionLayout, context: Context) -> None:
        self.layout = layout
        self.pending: NDArray[np.int64] = np.arange(layout.chunks)
        self.done = 0
        self._context = context
        self._sums = np.zeros(layout.sums)
        self._written: list[Written] = []

    def write(
        self,
        chunks: NDArray[np.int64],
        columns: Columns,
        sums: NDArray[np.float64] | None,
        notes: Sequence[ChunkNote],
    ) -> None:
        """Keep the results of consecutive chunks."""
        layout, values = self.layout, {}
        for name, (_, dtype) in layout.columns.items():
            column = np.char.decode(columns[name], "utf-8") if "S" in dtype else columns[name]
            values[name] = column.tolist()
        for name in layout.texts:
            values[name] = split_ragged(columns[name], values.pop(name + LENGTHS), is_text=True)
        self._written.append((chunks.tolist(), values, list(notes)))
        if sums is not None:
            self._sums += sums.sum(axis=0)

    def open_answers(self) -> KeptAnswers:
        """Return a store that keeps nothing, since this job cannot resume."""
        return KeptAnswers()

    def close(self) -> None:
        """Do nothing: there is no file."""

    def verify(self) -> None:
        """Move the chunks of all ranks to rank 0. Collective."""
        parts = gather_to_root(self._context.comm, self._written, list[Written])
        self._written = sorted((item for part in parts for item in part), key=lambda item: item[0])

    def sums(self) -> NDArray[np.float64]:
        """Return the metric sums of all ranks. Collective."""
        total = np.empty_like(self._sums)
        self._context.comm.Allreduce(self._sums, total)
        return total

    def read_notes(self) -> dict[int, ChunkNote]:
        """Return the notes of the finished chunks, in order. Call it on rank 0 after `verify`."""
        pairs = (zip(chunks, notes, strict=True) for chunks, _, notes in self._written)
        return {chunk: note for part in pairs for chunk, note in part}

    def rows(self) -> Iterator[dict[str, Any]]:
        """Yield the results of each finished sample. Call it on rank 0 after `verify`."""
        for chunks, values, notes in self._written:
            rows = zip(*values.values(), strict=True)
            for number, row in enumerate(rows, self.layout.rows(chunks[0])[0]):
                if not any(number in note.bad for note in notes):
                    yield dict(zip(values, row, strict=True))
