"""Keeps the results of single samples whose chunk is unfinished, for work that is slow.

They are stored as the notes of journal entries, by sample, in files of their own.
"""

from __future__ import annotations

import os
import time
from bisect import bisect_right
from collections.abc import Callable, Sequence
from pathlib import Path

from mpidl.base.files import reading, writing
from mpidl.inference.results import journal
from mpidl.launch.supervisor.notes import note_chunk

SYNC_SECONDS = 5.0  # minimum time between syncs
_PREFIX = "answers-"
_NAME = "/answer"  # no output has this name
Transform = Callable[[str, int, bytes], bytes]


class AnswerFiles:
    """The answer journals in the folder of an incomplete prediction.

    Args:
        encode: Encrypts an answer, if the prediction is encrypted; `decode` reverses it.
    """

    def __init__(self, folder: Path, encode: Transform, decode: Transform) -> None:
        self._path = folder / f"{_PREFIX}{os.urandom(8).hex()}"
        self._encode = encode
        self._decode = decode

    def read(self, ranges: Sequence[tuple[int, int]]) -> dict[int, bytes]:
        """Return the answers of all ranks for the samples in ascending ranges [start, stop)."""
        starts = [start for start, _ in ranges]
        answers = {}
        for path in sorted(self._path.parent.glob(f"{_PREFIX}*")):
            with reading(path):
                for entry in journal.read_entries(path, 0):
                    for row, data in entry.notes.items():
                        index = bisect_right(starts, row)
                        if index and row < ranges[index - 1][1]:
                            answers[row] = self._decode(_NAME, row, data)
        return answers

    def append(self, answers: dict[int, bytes]) -> None:
        """Add answers to this rank's journal, durably."""
        notes = {row: self._encode(_NAME, row, data) for row, data in answers.items()}
        with writing(self._path):
            journal.append_entry(self._path, journal.JournalEntry(notes=notes))
        note_chunk()


class KeptAnswers:
    """The answers of earlier jobs, and those that this rank has yet to write.

    Args:
        files: None keeps nothing.
    """

    def __init__(
        self, files: AnswerFiles | None = None, kept: dict[int, bytes] | None = None
    ) -> None:
        self._files = files
        self._kept = kept or {}
        self._unsynced: dict[int, bytes] = {}
        self._synced = time.monotonic()

    def take(self, row: int) -> bytes | None:
        """Return the answer that an earlier job has kept for a sample, if any."""
        return self._kept.pop(row, None)

    def keep(self, row: int, answer: bytes) -> None:
        """Store an answer with the next sync."""
        self._unsynced[row] = answer
        if time.monotonic() - self._synced > SYNC_SECONDS:
            self.sync()

    def sync(self) -> None:
        """Write the new answers to disk."""
        answers, self._unsynced = self._unsynced, {}
        if answers and self._files is not None:
            self._files.append(answers)
        self._synced = time.monotonic()
