"""Write and read the metrics of a run: metrics.jsonl (one object per line) and TensorBoard.

Only rank 0 writes, and a resumed job appends to the existing files.
"""

from __future__ import annotations

import json
import queue
import re
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any

from mpidl.errors import PlatformError
from mpidl.extras import hidden, load_extra
from mpidl.log import logger
from mpidl.messages import MessageText, Phrase

MAX_WAITING = 1000  # limit of queued step records; the run waits for the queue when it ends
FLUSH_SECONDS = 5
_NOT_IN_TAGS = re.compile(r"[^-/\w.]")  # tensorboardX replaces these characters


class MetricsLog:
    """Writes `folder`/metrics.jsonl, and `folder`/tensorboard if tensorboardX is installed.

    Args:
        folder: The run directory, which is created if it is missing.
        wait: Block until tensorboardX is imported, so that the import does not slow down training.
        tensorboard: False to write metrics.jsonl only, and import nothing.
    """

    def __init__(self, folder: Path, *, wait: bool = True, tensorboard: bool = True) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        path = folder / "metrics.jsonl"
        earlier = path.read_bytes() if path.exists() else b""
        cut = earlier[-1:] not in (b"", b"\n")
        self._file = open(path, "a", buffering=1)
        if cut:  # a killed job or a full disk left an incomplete line
            self._file.write("\n")
        self._broken = False
        latest = earlier.rsplit(b"\n", 2 * MAX_WAITING)[-2 * MAX_WAITING :]
        self._board = _Board(folder / "tensorboard", latest) if tensorboard else None
        if wait and self._board is not None:
            self._board.ready.wait()

    def add(self, kind: str, step: int, values: dict[str, Any]) -> None:
        """Write one record. Numeric values also go to TensorBoard as kind/name.

        A write error, such as a full disk, is logged once and disables the log. It does not stop
        training.

        Args:
            kind: "step", "evaluation", "test", "callback", "recovery" or "resume".
            values: The metrics by name.
        """
        if self._broken:
            return
        try:
            self._file.write(json.dumps({"kind": kind, "step": step, **values}) + "\n")
            if self._board is not None:
                self._board.add(kind, step, values)
        except OSError as error:
            self._broken = True
            logger.notice(f"metrics are no longer written: {error}")

    def close(self) -> None:
        """Flush and close all files."""
        with suppress(OSError):
            self._file.close()
        if self._board is not None:
            self._board.close()


class _Board(threading.Thread):
    """A thread that writes TensorBoard events if tensorboardX is installed.

    Args:
        latest: The last lines of metrics.jsonl, whose events a killed job may not have written.

    Attributes:
        ready: Set once the package is imported, or known to be missing.
    """

    def __init__(self, folder: Path, latest: Sequence[bytes] = ()) -> None:
        super().__init__(name="mpidl-tensorboard", daemon=True)
        self.records: queue.SimpleQueue[tuple[str, int, dict[str, Any]] | None]
        self.records = queue.SimpleQueue()
        self._folder, self._latest = folder, latest
        self._context = copy_context()  # log to the same destination as the creating thread
        self.ready = threading.Event()
        self.start()

    def add(self, kind: str, step: int, values: dict[str, Any]) -> None:
        """Queue a record. Step records are dropped while the queue is full."""
        if kind != "step" or self.records.qsize() < MAX_WAITING:
            self.records.put((kind, step, values))

    def run(self) -> None:
        """Write queued records until `close` is called or a write fails."""
        try:
            with hidden("torch"):
                tensorboard = load_extra("tensorboardX", "writing TensorBoard events")
        except PlatformError as error:
            text = f"{error.what}; metrics.jsonl has all metrics ({error.remedy})"
            self._context.run(logger.info, MessageText(Phrase("tensorboard_note", text)))
            return
        finally:
            self.ready.set()
        with suppress(OSError):
            lost = self._find_lost()
            # The suffix keeps a job from overwriting the file of one that began in the same second.
            suffix = f".{len(list(self._folder.glob('events.*')))}"
            options = {"flush_secs": FLUSH_SECONDS, "filename_suffix": suffix}
            writer = tensorboard.SummaryWriter(str(self._folder), **options)
            for (tag, step), value in lost.items():
                writer.add_scalar(tag, value, step)
            while (record := self.records.get()) is not None:
                for (tag, step), value in _to_scalars(*record).items():
                    writer.add_scalar(tag, value, step)
            writer.close()

    def _find_lost(self) -> dict[tuple[str, int], float]:
        """Return the scalars of the latest records that no event file has, by tag and step."""
        lost: dict[tuple[str, int], float] = {}
        for line in self._latest:
            if record := parse_record(line.decode(errors="replace")):
                lost |= _to_scalars(record.pop("kind"), record.pop("step"), record)
        for path in self._folder.glob("events.*") if lost else ():
            for event in _read_events(path.read_bytes()):
                for value in event.summary.value:
                    lost.pop((value.tag, event.step), None)
        return lost

    def close(self) -> None:
        """Wait until all queued records are written."""
        self.records.put(None)
        self.join()


def _to_scalars(kind: str, step: int, values: Mapping[str, Any]) -> dict[tuple[str, int], float]:
    """Return the numbers of a record, by their TensorBoard tag and step."""
    numbers = {name: value for name, value in values.items() if isinstance(value, int | float)}
    numbers.pop("epoch", None)
    return {(_NOT_IN_TAGS.sub("_", f"{kind}/{name}"), step): numbers[name] for name in numbers}


def _read_events(data: bytes) -> Iterator[Any]:
    """Yield the events of a TFRecord file, up to its first incomplete record."""
    parse, start = import_module("tensorboardX.proto.event_pb2").Event.FromString, 0
    with suppress(import_module("google.protobuf.message").DecodeError):
        # A record has its length (8 bytes), a checksum (4), the event, and another checksum (4).
        while (end := start + 16 + int.from_bytes(data[start : start + 8], "little")) <= len(data):
            yield parse(data[start + 12 : end - 4])
            start = end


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
    for line in path.read_text(errors="replace").splitlines():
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
