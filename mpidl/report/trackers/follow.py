"""The subprocess that tails metrics.jsonl and sends each record to an experiment tracker once.

It is separate from rank 0 because tracker clients block during outages, start threads, and use the
global random number generators. It reads two lines from standard input: first a `TrackerSpec`, and
later the outcome of the job. It writes warnings for the user to standard output.

A ledger file in the run directory lists the checksums of the records that were sent. Steps that a
resumed job repeats have the same checksums, so they are not sent twice. Records that could not be
sent during an outage are sent by a later job.
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import signal
import sys
import threading
import traceback
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import TextIO, cast

from mpidl.base.files.decoding import decode_json
from mpidl.report.metrics import parse_record
from mpidl.report.trackers.clients import CLIENTS, MetricPoint, Outcome, TrackerClient, TrackerSpec

TRACKER_FOLDER = "trackers"
POLL_SECONDS, RETRY_SECONDS = 2.0, 30.0
BATCH_RECORDS = 100
_PREFIXES = {"step": "train", "evaluation": "validation", "test": "test", "callback": "train"}
_OMITTED = ("step", "seconds", "sent_bytes")  # the last two start at 0 in each job


class MetricsFollower:
    """Sends a run's metric records to a tracker, skipping those recorded as already sent."""

    def __init__(self, spec: TrackerSpec, client: TrackerClient) -> None:
        self._client = client
        self._metrics = Path(spec.folder, "metrics.jsonl")
        self._ledger = Path(spec.folder, TRACKER_FOLDER, f"{spec.name}-{client.run_id}.sent")
        self._ledger.touch()
        self._sent = set(self._ledger.read_text(errors="replace").split())
        self._unlisted: list[str] = []
        self._offset = 0

    def send_new(self) -> None:
        """Send the records that were appended to metrics.jsonl since the last successful call."""
        while lines := list(islice(self._read_lines(), BATCH_RECORDS)):
            points: dict[str, MetricPoint] = {}
            for step, values in filter(None, map(_read_metrics, lines)):
                key = hashlib.sha256(json.dumps([step, values]).encode()).hexdigest()[:16]
                if key not in self._sent and key not in points:
                    points[key] = MetricPoint(len(self._sent) + len(points), step, values)
            if points:
                self._client.send(list(points.values()))
            self._offset += sum(map(len, lines))
            self._sent.update(points)
            self._unlisted += points
            if not self._client.is_buffered:
                self._update_ledger()

    def _read_lines(self) -> Iterator[bytes]:
        with suppress(FileNotFoundError), open(self._metrics, "rb") as file:
            file.seek(self._offset)
            yield from (line for line in file if line.endswith(b"\n"))

    def _update_ledger(self) -> None:
        with open(self._ledger, "a") as file:
            file.writelines(f"\n{key}" for key in self._unlisted)
        self._unlisted = []

    def finish(self, outcome: Outcome) -> None:
        """End the tracker's run for this job."""
        self._client.finish(outcome)
        self._update_ledger()


def _read_metrics(line: bytes) -> tuple[int, dict[str, float]] | None:
    record = parse_record(line.decode(errors="replace"))
    if record is None or record["kind"] not in _PREFIXES:
        return None
    return record["step"], {
        f"{_PREFIXES[record['kind']]}/{name}": value
        for name, value in record.items()
        if type(value) in (int, float) and name not in _OMITTED
    }


class _Job(threading.Thread):
    """Thread that exits this process `timeout` seconds after the training job has ended."""

    def __init__(self, timeout: float) -> None:
        super().__init__(daemon=True)
        self.outcome: Outcome = "failed"
        self.ended = threading.Event()
        self._timeout = timeout
        self.start()

    def run(self) -> None:
        # Not sys.stdin: Python cannot shut down while a thread holds the lock of a buffer.
        self.outcome = cast(Outcome, os.read(0, 64).decode().strip() or "failed")
        self.ended.set()
        threading.Event().wait(self._timeout)
        os._exit(1)


def _follow(spec: TrackerSpec, job: _Job, warnings: TextIO) -> bool:
    """Send records until the job ends, and return whether all were sent."""
    follower, has_warned = None, False
    while True:
        is_last, pause = job.ended.is_set(), POLL_SECONDS
        try:
            follower = follower or MetricsFollower(spec, CLIENTS[spec.name](spec))
            follower.send_new()
            if is_last:
                follower.finish(job.outcome)
                return True
        except Exception as error:
            traceback.print_exc()
            if not has_warned:
                with suppress(OSError):  # rank 0 may have died
                    print(f"{type(error).__name__}:", *str(error).split(), file=warnings)
            has_warned, pause = True, RETRY_SECONDS
        if is_last:
            return False
        job.ended.wait(pause)


def _main() -> int:
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)  # batch systems signal every process of a job
    warnings = open(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)
    with open(0, "rb", buffering=0, closefd=False) as orders:
        spec = decode_json(orders.readline(), TrackerSpec)
    job = _Job(spec.timeout)
    with open(Path(spec.folder, TRACKER_FOLDER, f"{spec.name}.lock"), "w") as lock:
        with suppress(OSError):  # not every file system has locks
            fcntl.flock(lock, fcntl.LOCK_EX)  # the process of a killed job may still be sending
        return 0 if _follow(spec, job, warnings) else 1


if __name__ == "__main__":
    sys.exit(_main())
