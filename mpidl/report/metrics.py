"""Write and read the metrics of a run: metrics.jsonl (one object per line) and TensorBoard.

Only rank 0 writes, and a resumed job appends to the existing files.
"""

from __future__ import annotations

import io
import json
import os
import threading
import time
from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from mpidl.base.files.outages import retry_io
from mpidl.base.log import logger
from mpidl.report.tensorboard import MAX_WAITING, Record, TensorBoardThread

MAX_PENDING = 20_000  # records that are kept during an outage; about 5 MB
RETRY_SECONDS = 1.0


class MetricsLog:
    """Writes `folder`/metrics.jsonl, and `folder`/tensorboard if tensorboardX is installed.

    No I/O error is raised. Records that cannot be written wait in memory, and follow later.

    Args:
        folder: The run directory, which is created if it is missing.
        wait: Block until tensorboardX is imported, so that the import does not slow down training.
        tensorboard: False to write metrics.jsonl only, and import nothing.
    """

    def __init__(self, folder: Path, *, wait: bool = True, tensorboard: bool = True) -> None:
        self._path = folder / "metrics.jsonl"
        self._file: io.FileIO | None = None
        self._pending: deque[bytes] = deque(maxlen=MAX_PENDING)
        self._lock = threading.RLock()
        self._dropped = 0
        self._retry_at = 0.0  # by `time.monotonic`; 0 unless the latest write has failed
        self._try_writing()
        self._board: TensorBoardThread | None = None
        if tensorboard:
            with suppress(RuntimeError):  # no thread can start
                self._board = TensorBoardThread(folder / "tensorboard", self._read_latest())
        if wait and self._board is not None:
            self._board.ready.wait()

    def _read_latest(self) -> list[Record]:
        try:
            lines = self._path.read_bytes().rsplit(b"\n", 2 * MAX_WAITING)[-2 * MAX_WAITING :]
        except OSError:
            return []
        records = (parse_record(line.decode(errors="replace")) for line in lines)
        return [(record.pop("kind"), record.pop("step"), record) for record in records if record]

    def add(self, kind: str, step: int, values: dict[str, Any]) -> None:
        """Write one record. Numeric values also go to TensorBoard as kind/name.

        Args:
            kind: "step", "evaluation", "test", "callback", "recovery" or "resume".
            values: The metrics by name.
        """
        with self._lock:
            self._dropped += len(self._pending) == MAX_PENDING
            self._pending.append(json.dumps({"kind": kind, "step": step, **values}).encode())
            if time.monotonic() >= self._retry_at:
                self._try_writing()
        if self._board is not None:
            self._board.add(kind, step, values)

    def _try_writing(self) -> None:
        began = time.monotonic()
        try:
            self._write_pending()
        except OSError as error:
            if not self._retry_at:
                logger.notice(f"{self._path}: {error.strerror}; its records will follow later")
            # A call that fails slowly, as with a timeout, may take 5 % of the run's time.
            now = time.monotonic()
            self._retry_at = now + max(RETRY_SECONDS, 20 * (now - began))

    def _write_pending(self) -> None:
        try:
            file = self._file or self._open()
            while self._pending:
                line = self._pending[0] + b"\n"
                while line:
                    line = line[file.write(line) :]
                self._pending.popleft()
        except OSError:
            self._close_file()
            raise
        self._retry_at = 0.0

    def _open(self) -> io.FileIO:
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._file = file = io.FileIO(self._path, "a+")
        size = file.tell()
        if size and os.pread(file.fileno(), 1, size - 1) != b"\n":
            file.write(b"\n")  # a killed job or a full disk has left an incomplete line
        return file

    def _close_file(self) -> None:
        if self._file is not None:
            with suppress(OSError):
                self._file.close()
            self._file = None

    def flush(self) -> None:
        """Try for at most a second to write the records that are waiting."""
        with self._lock, suppress(OSError):
            if self._pending:
                retry_io(self._write_pending, is_brief=True)

    def close(self) -> None:
        """Flush and close all files."""
        self.flush()
        self._close_file()
        if lost := self._dropped + len(self._pending):
            logger.warning(f"{self._path} lacks {lost:,} record(s) that could not be written")
        self._dropped = 0
        self._pending.clear()
        if self._board is not None:
            self._board.close()


@dataclass(frozen=True)
class Repeat:
    """The training steps that had to be repeated when a run resumed from a checkpoint.

    Attributes:
        step: The step at which the run resumed.
        steps: Number of logged steps after `step` that had to be repeated.
        seconds: The time that the lost steps had taken.
        ranks: Number of ranks of the resumed job, or 0 if unknown.
    """

    step: int
    steps: int
    seconds: float
    ranks: int


@dataclass(frozen=True)
class History:
    """The content of a metrics.jsonl file.

    Attributes:
        records: The records in order. For a repeated step, only the latest record is kept.
        repeats: One entry for each resume.
        damaged: Number of unreadable lines, such as the last line of a killed job.
    """

    records: list[dict[str, Any]]
    repeats: list[Repeat]
    damaged: int


def parse_record(line: str) -> dict[str, Any] | None:
    """Return the record in a line of metrics.jsonl, or None if the line is damaged."""
    try:
        record: dict[str, Any] = json.loads(line)
        return record if type(record["step"]) is int and isinstance(record["kind"], str) else None
    except (ValueError, RecursionError, KeyError, TypeError):
        return None


def read_history(path: Path) -> History:
    """Read a metrics.jsonl file, discarding the records of steps that were repeated later."""
    records: list[dict[str, Any]] = []
    repeats, damaged = [], 0
    text = retry_io(partial(path.read_text, errors="replace"), is_brief=True)
    for line in text.splitlines():
        record = parse_record(line)
        if record is None:
            damaged += bool(line)
            continue
        if record["kind"] == "resume":
            repeats.append(_repeat(records, record))
            # the resumed job runs its own final test, possibly on a better checkpoint
            kept = (earlier for earlier in records if earlier["kind"] != "test")
            records = [earlier for earlier in kept if earlier["step"] <= record["step"]]
        records.append(record)
    return History(records, repeats, damaged)


def _repeat(records: list[dict[str, Any]], resume: dict[str, Any]) -> Repeat:
    """Return the work lost at a resume: the steps logged beyond the checkpoint that was loaded."""
    start, newest = resume["step"], records[-1] if records else resume
    timed = [record for record in records if type(record.get("seconds")) in (int, float)]
    until = [record["seconds"] for record in timed if record["step"] <= start]
    lost = timed[-1]["seconds"] - (until[-1] if until else 0.0) if timed else 0.0
    steps = max(0, newest["step"] - start)
    ranks = resume.get("ranks")
    return Repeat(
        start, steps, max(0.0, lost) if steps else 0.0, ranks if type(ranks) is int else 0
    )


def name_split(records: Iterable[Mapping[str, Any]]) -> str:
    """Return the split that the per-epoch evaluations were run on: "validation" or "test"."""
    validated = any(record.get("split") == "validation" for record in records)
    return "validation" if validated else "test"


def find_final_test(records: Iterable[dict[str, Any]]) -> dict[str, Any] | None:
    """Return the record of the final test on the best checkpoint, if there is one."""
    return next((record for record in records if record["kind"] == "test"), None)


def read_metrics(path: Path) -> list[dict[str, Any]]:
    """Return the records of a metrics.jsonl file in order.

    If a step was repeated after a resume, only its latest record is returned.
    """
    return read_history(path).records


def metric_series(
    records: Iterable[Mapping[str, Any]], name: str, *, percent: bool = False
) -> tuple[list[int], list[float]]:
    """Return the steps and the values of a metric, from the records that have it."""
    selected, scale = [record for record in records if name in record], 100 if percent else 1
    return [record["step"] for record in selected], [record[name] * scale for record in selected]
