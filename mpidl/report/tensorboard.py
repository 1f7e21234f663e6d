"""Writes the metrics of a run as TensorBoard events, in a thread."""

from __future__ import annotations

import queue
import re
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from importlib import import_module
from itertools import islice
from pathlib import Path
from typing import Any

from mpidl.base.extras import hidden, load_extra
from mpidl.base.files.outages import retry_io
from mpidl.errors import PlatformError

MAX_WAITING = 1000  # limit of queued step records; the run waits for the queue when it ends
MAX_UNFLUSHED = 100_000  # scalars that are kept during an outage
FLUSH_SECONDS = 5
CLOSE_SECONDS = 20.0  # after which a run ends without waiting for its last events
_NOT_IN_TAGS = re.compile(r"[^-/\w.]")  # tensorboardX replaces these characters

Record = tuple[str, int, Mapping[str, object]]  # kind, step and values
Scalars = dict[tuple[str, int], tuple[float, float]]  # (tag, step) -> (value, time)


class TensorBoardThread(threading.Thread):
    """A thread that writes TensorBoard events if tensorboardX is installed.

    It uses no `SummaryWriter`, whose own thread dies at a failed write and then blocks its callers.

    Records reach the thread through a queue.

    Args:
        latest: The last records of metrics.jsonl, whose events a killed job may not have written.

    Attributes:
        ready: Set once the package is imported, or known to be missing.
    """

    def __init__(self, folder: Path, latest: Sequence[Record] = ()) -> None:
        super().__init__(name="mpidl-tensorboard", daemon=True)
        self.records: queue.SimpleQueue[Record | None] = queue.SimpleQueue()
        self.ready = threading.Event()
        self._folder = folder
        self._latest = latest
        self._unflushed: Scalars = {}
        self._writer: Any = None  # an `EventsWriter` of tensorboardX
        self.start()

    def add(self, kind: str, step: int, values: Mapping[str, object]) -> None:
        """Queue a record. Step records are dropped while the queue is full."""
        if kind != "step" or self.records.qsize() < MAX_WAITING:
            self.records.put((kind, step, values))

    def run(self) -> None:
        """Write queued records until `close` is called."""
        try:
            with hidden("torch"):
                load_extra("tensorboardX", "writing TensorBoard events")
        except PlatformError:  # metrics.jsonl has all metrics
            return
        finally:
            self.ready.set()
        with suppress(OSError):
            self._unflushed = self._find_lost()
            self._flush()
        while self._collect():
            with suppress(OSError):
                self._flush()
        with suppress(OSError):
            retry_io(self._flush, is_brief=True)
            self._writer.close()

    def _collect(self) -> bool:
        """Take records from the queue until a flush is due. Return False after `close`."""
        excess = max(len(self._unflushed) - MAX_UNFLUSHED, 0)
        for key in list(islice(self._unflushed, excess)):
            del self._unflushed[key]
        end = time.monotonic() + FLUSH_SECONDS
        limit = len(self._unflushed) + MAX_WAITING
        with suppress(queue.Empty):
            while (left := end - time.monotonic()) > 0:
                if (record := self.records.get(timeout=left)) is None:
                    return False
                self._unflushed |= _to_scalars(*record)
                if self._writer is not None and len(self._unflushed) > limit:
                    break
        return True

    def _flush(self) -> None:
        """Write the collected scalars. After a failure, the next call begins a new file."""
        event = import_module("tensorboardX.proto.event_pb2").Event
        writer = self._writer
        if writer is None:
            self._folder.mkdir(exist_ok=True)
            # The suffix keeps a job from overwriting the file of one that began in the same second.
            suffix = f".{len(list(self._folder.glob('events.*')))}"
            module = import_module("tensorboardX.event_file_writer")
            writer = module.EventsWriter(str(self._folder / "events"), suffix)
        elif not self._unflushed:
            return
        self._writer = None  # readers stop at an incomplete record
        for (tag, step), (value, moment) in self._unflushed.items():
            summary = {"value": [{"tag": tag, "simple_value": value}]}
            writer.write_event(event(wall_time=moment, step=step, summary=summary))
        writer.flush()
        self._writer = writer
        self._unflushed = {}

    def _find_lost(self) -> Scalars:
        """Return the scalars of the latest records that no event file has."""
        lost: Scalars = {}
        for record in self._latest:
            lost |= _to_scalars(*record)
        for path in self._folder.glob("events.*") if lost else ():
            for event in _read_events(path.read_bytes()):
                for value in event.summary.value:
                    lost.pop((value.tag, event.step), None)
        return lost

    def close(self) -> None:
        """Wait until all queued records are written, but not for a file system that hangs."""
        self.records.put(None)
        self.join(CLOSE_SECONDS)


def _to_scalars(kind: str, step: int, values: Mapping[str, object]) -> Scalars:
    """Return the numbers of a record."""
    return {
        (_NOT_IN_TAGS.sub("_", f"{kind}/{name}"), step): (float(value), time.time())
        for name, value in values.items()
        if isinstance(value, int | float) and name != "epoch"
    }


def _read_events(data: bytes) -> Iterator[Any]:
    """Yield the events of a TFRecord file, up to its first incomplete record."""
    parse, start = import_module("tensorboardX.proto.event_pb2").Event.FromString, 0
    with suppress(import_module("google.protobuf.message").DecodeError):
        # A record has its length (8 bytes), a checksum (4), the event, and another checksum (4).
        while (end := start + 16 + int.from_bytes(data[start : start + 8], "little")) <= len(data):
            yield parse(data[start + 12 : end - 4])
            start = end
