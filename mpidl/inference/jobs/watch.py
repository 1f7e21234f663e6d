"""Watches a folder and predicts once for each new file, until it is stopped.

Rank 0 polls the folder, and all ranks process one file at a time. Each file is logged in
`predictions.jsonl` in the output folder, so that a later job skips the finished files.
"""

from __future__ import annotations

import fnmatch
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import msgspec

from mpidl.base.files import partial_path, reading, sharedfs, writing
from mpidl.base.files.decoding import decode_json
from mpidl.base.files.outages import ignoring_outages
from mpidl.base.log import logger
from mpidl.comm.context import Context
from mpidl.comm.signals import StopRequest
from mpidl.data.storage.hdf5 import has_writer
from mpidl.data.storage.shard_checks import Stamp
from mpidl.errors import (
    UNDECODABLE,
    ConfigError,
    DataError,
    MpidlError,
    UnreadableError,
    as_unicode,
    outage_code,
)
from mpidl.inference.jobs.job import PredictionJob, PredictionResult, hdf5_beside
from mpidl.inference.results.store import OtherPrediction, remove_partial

STOP = "STOP"  # a file of this name ends the watch
REPORT = "predictions.jsonl"
MARK = ".predictions"  # in the names of results: scan.npz.predictions.h5
UNFINISHED = (".partial", ".part", ".tmp", ".temp", ".swp")
TRIES = 3  # for a file that cannot be read now
POLL_SECONDS = 0.5
LINE_BYTES = 1 << 16  # maximum length of a valid report line


class FileReport(msgspec.Struct, frozen=True):
    """One line of predictions.jsonl, which records a processed input file.

    Attributes:
        mtime_ns: Modification time of the input file, in nanoseconds since 1970.
        out: Name of the output file.
        error: The error message, if the prediction failed.
    """

    file: str
    bytes: int
    mtime_ns: int
    status: Literal["done", "failed"]
    out: str = ""
    samples: int = 0
    error: str = ""

    @property
    def stamp(self) -> Stamp:
        """Return the size and modification time of the processed file."""
        return Stamp(self.bytes, self.mtime_ns)


@dataclass(frozen=True)
class Ready:
    """An input file that has stopped changing and can be processed."""

    path: Path
    stamp: Stamp


class Inbox:
    """Tracks the files in the watched folder. Used on rank 0 only.

    A file is complete when its size and modification time are unchanged for `settle` seconds. That
    time is measured locally, because file server clocks may be skewed. Hidden files and files with
    a temporary suffix are ignored. A file that changes after it was processed is processed again.

    Args:
        folder: The folder to watch.
        out: Folder for the results and the report; may equal `folder`.
        pattern: Glob pattern of the file names.
        settle: Seconds that a file must be unchanged.
        clock: Function that returns a monotonic time in seconds.

    Raises:
        ConfigError: A folder does not exist.
        DataError: The report cannot be read.
    """

    def __init__(
        self,
        folder: Path,
        out: Path,
        *,
        pattern: str = "*",
        settle: float = 2.0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        for path in {folder, out}:
            if not path.is_dir():
                raise ConfigError("is not a folder", file=path, remedy="make the folder first")
        self.folder = folder
        self.report = out / REPORT
        self._pattern = pattern
        self._settle = settle
        self._clock = clock
        self._seen: dict[str, tuple[Stamp, float]] = {}  # name -> its state, and since when
        self._known = {record.file: record.stamp for record in read_report(self.report)}

    @property
    def told_to_stop(self) -> bool:
        """Return whether a file named STOP exists."""
        with ignoring_outages():
            return sharedfs.exists(self.folder / STOP)
        return False

    def ready(self) -> list[Ready]:
        """Return the complete, unprocessed files, oldest first.

        Raises:
            UnreadableError: The folder cannot be accessed.
        """
        now = self._clock()
        present: dict[str, tuple[Stamp, float]] = {}
        with reading(self.folder):
            for path in self.folder.iterdir():
                with suppress(FileNotFoundError):  # taken away meanwhile
                    if not self._is_input(path):
                        continue
                    status = sharedfs.stat(path)  # cached attributes would look settled
                    stamp = Stamp(status.st_size, status.st_mtime_ns)
                    before = self._seen.get(path.name)
                    same = before is not None and before[0] == stamp
                    present[path.name] = stamp, before[1] if before and same else now
        self._seen = present
        files = [
            Ready(self.folder / name, stamp)
            for name, (stamp, since) in present.items()
            if now - since >= self._settle and self._known.get(as_unicode(name)) != stamp
        ]
        files = [file for file in files if not has_writer(file.path)]
        return sorted(files, key=lambda file: (file.stamp.mtime_ns, file.path.name))

    def _is_input(self, path: Path) -> bool:
        name = path.name
        ours = name in (STOP, REPORT) or f"{MARK}." in name
        hidden = name.startswith(".") or name.endswith((*UNFINISHED, "~"))
        matches = fnmatch.fnmatchcase(name, self._pattern)
        return matches and not ours and not hidden and path.is_file()

    def record(self, record: FileReport) -> None:
        """Log a processed file in predictions.jsonl, so that it is skipped until it changes.

        Raises:
            DataError: The report cannot be written.
        """
        self._known[record.file] = record.stamp
        with writing(self.report), open(self.report, "ab") as file:
            file.write(msgspec.json.encode(record) + b"\n")


def read_report(path: Path) -> list[FileReport]:
    """Return the records of predictions.jsonl, skipping invalid lines (left by a crash).

    Raises:
        UnreadableError: The report cannot be accessed.
    """
    records: list[FileReport] = []
    if not path.exists():
        return records
    with reading(path), open(path, "rb") as file:
        while line := file.readline(LINE_BYTES):
            with suppress(*UNDECODABLE):
                records.append(decode_json(line, FileReport))
    return records


class Watch:
    """Predicts for each new file in a folder, using all ranks. Collective.

    Args:
        inbox: The watched folder on rank 0; None on other ranks.
        out: Folder of the results.
        suffix: Suffix of the results.
        on_scored: Called on rank 0 with the paths of each input and of its finished result.
    """

    def __init__(
        self,
        job: PredictionJob,
        inbox: Inbox | None,
        out: Path,
        suffix: str,
        on_scored: Callable[[Path, Path], None] = lambda source, result: None,
    ) -> None:
        self.job = job
        self._on_scored = on_scored
        self.context: Context = job.context
        self.done = self.failed = 0
        self._inbox = inbox
        self._out = out
        self._suffix = suffix
        self._tries: dict[Ready, int] = {}

    def run(self, stop: StopRequest) -> bool:
        """Process files until a signal arrives on any rank or a file named STOP appears.

        Returns:
            Whether a file was left unfinished, which the next job resumes.
        """
        while not self._stops(stop):
            ready = self.context.on_root(self._look, "looking for files", list[Ready])
            for file in ready:
                result = self._score(file, stop)
                if result is not None and not result.complete:
                    return True
                if self._stops(stop):
                    break
            if not ready:
                time.sleep(POLL_SECONDS)  # on all ranks: waiting in MPI would take their cores
        return False

    def _look(self) -> list[Ready]:
        return self._inbox.ready() if self._inbox else []

    def _stops(self, stop: StopRequest) -> bool:
        told = self._inbox is not None and self._inbox.told_to_stop
        return any(self.context.allgather_object(told or stop.stop_requested, bool))

    def _score(self, file: Ready, stop: StopRequest) -> PredictionResult | None:
        """Predict for one file. If the file is invalid, record the error and keep watching."""
        out = self._out / f"{file.path.name}{MARK}{self._suffix}"
        try:
            try:
                result = self.job.run([file.path], out, stop)
            except OtherPrediction:  # the file has changed after an interruption
                result = self.job.run([file.path], out, stop, restart=True)
        except (DataError, ConfigError) as error:
            if not error.agreed or str(out) in error.where or outage_code(error):
                raise  # not the fault of this file
            self._fail(file, out, error)
            return None
        if result.complete:
            self.done += 1
            self.context.on_root(lambda: self._on_scored(file.path, out), f"recording {out}")
            self._record(file, "done", out=out.name, samples=result.samples)
            logger.status(f"{file.path.name}: {result.samples:,} samples, {out.name}")
        return result

    def _fail(self, file: Ready, out: Path, error: MpidlError) -> None:
        self._tries[file] = self._tries.get(file, 0) + 1
        if isinstance(error, UnreadableError) and self._tries[file] < TRIES:
            time.sleep(POLL_SECONDS)
            return
        self.failed += 1
        del self._tries[file]
        partial = partial_path(hdf5_beside(out))
        self.context.on_root(lambda: remove_partial(partial), f"removing {partial}")
        self._record(file, "failed", error=str(error))
        logger.status(f"{file.path.name}: {error}")

    def _record(
        self,
        file: Ready,
        status: Literal["done", "failed"],
        *,
        out: str = "",
        samples: int = 0,
        error: str = "",
    ) -> None:
        stamp = file.stamp
        name, out, error = map(as_unicode, (file.path.name, out, error[:2000]))
        record = FileReport(name, stamp.bytes, stamp.mtime_ns, status, out, samples, error)
        inbox = self._inbox
        self.context.on_root(
            lambda: None if inbox is None else inbox.record(record), "writing the report"
        )
