"""How a run stands now, from small files in its folder: any node that sees them can ask."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from mpidl.config.inputs import WRITER
from mpidl.data.schema.manifest import load_manifest
from mpidl.errors import MpidlError
from mpidl.fault import flight
from mpidl.fault.flight import Flight
from mpidl.report.facts import PARTS, is_plain_number, pass_seconds, worst_end
from mpidl.report.runs import Record, read_run_settings
from mpidl.report.speed import newest_speed, overall_speed

SILENT = "no sign of life"
TAIL = 256 << 10  # bytes of metrics.jsonl that are read


@dataclass(frozen=True)
class RunStatus:
    """A run at a moment.

    Attributes:
        folder: Its output folder.
        state: "running", `SILENT` (no rank has written anything for long) or how it ended.
        seconds: Since the job has begun.
        ranks: What is known of each, in order.
        steps: The newest records of steps, in order.
        tests: The newest evaluations.
        speed: Samples a second while it takes steps; 0: not known.
        overall: Samples a second with evaluations and checkpoints; 0: not known.
        seen: Samples so far.
        total: Samples at the end of the run; 0: not known.
    """

    folder: Path
    state: str
    seconds: float
    ranks: Sequence[Flight]
    steps: Sequence[Record]
    tests: Sequence[Record]
    speed: float
    overall: float
    seen: int
    total: int

    @property
    def step(self) -> int:
        """The newest one that any rank has begun or written."""
        begun = max((rank.last.step for rank in self.ranks), default=0)
        return max(begun, self.steps[-1]["step"] if self.steps else 0)

    @property
    def left(self) -> float:
        """Seconds until the end; 0: not known."""
        return (self.total - self.seen) / self.overall if self.overall and self.total else 0.0

    def slow_ranks(self) -> list[Flight]:
        """All ranks, those first that compute longest."""
        return sorted(self.ranks, key=lambda rank: -pass_seconds(rank.totals))


def part_of(rank: Flight) -> str:
    """What a rank does now, in a word."""
    return rank.end or PARTS.get(rank.last.phase, rank.last.phase)


class Watcher:
    """Looks at a run again and again.

    Args:
        folder: Its output folder.

    Raises:
        DataError: It is none.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._total = _total_samples(read_run_settings(folder))
        self._jobs = len(flight.jobs(folder))
        self._signs: tuple[Any, ...] = ()
        self._changed = time.monotonic()

    def look(self, *, once: bool = False) -> RunStatus:
        """How it stands now.

        Args:
            once: Wait up to some seconds for a sign of life: nobody looks again to see whether
                there is one.
        """
        jobs = flight.jobs(self.folder)
        if len(jobs) != self._jobs:  # the run goes on, maybe for longer
            self._jobs, self._total = len(jobs), _total_samples(read_run_settings(self.folder))
        if jobs and once:
            ranks, runs = flight.look(jobs[-1])
            state = self._state(ranks) if runs or _ended(ranks) else SILENT
        else:
            ranks = flight.read_all(jobs[-1]) if jobs else []
            state = self._state(ranks)
        records = _read_tail(self.folder / "metrics.jsonl")
        steps = [record for record in records if record["kind"] == "step"]
        tests = [record for record in records if record["kind"] == "evaluation"]
        seen = [int(one["seen"]) for one in steps if is_plain_number(one.get("seen"))]
        return RunStatus(
            folder=self.folder,
            state=state,
            seconds=max((one.seen - one.started for one in ranks), default=0.0),
            ranks=ranks,
            steps=steps,
            tests=tests,
            speed=newest_speed(records),
            overall=overall_speed(records),
            seen=seen[-1] if seen else 0,
            total=self._total,
        )

    def _state(self, ranks: Sequence[Flight]) -> str:
        """Whether anybody gives signs of life: no clocks are compared."""
        if _ended(ranks):
            return worst_end(ranks)
        signs, now = tuple(rank.alive for rank in ranks), time.monotonic()
        if signs != self._signs:
            self._signs, self._changed = signs, now
        nodes = len({rank.node for rank in ranks})
        late = 5 + 3 * flight.delay(len(ranks), nodes)
        return "running" if now - self._changed < late else SILENT


def _ended(ranks: Sequence[Flight]) -> bool:
    return bool(ranks) and all(rank.end for rank in ranks)


def _read_tail(path: Path) -> list[Record]:
    """The newest records; nothing while there are none."""
    try:
        with path.open("rb") as file:
            size = file.seek(0, 2)
            file.seek(max(0, size - TAIL))
            lines = file.read(TAIL).splitlines()
    except OSError:
        return []
    found = []
    for line in lines[size > TAIL :]:
        try:
            record = json.loads(line)
        except (ValueError, RecursionError):  # the last one is just being written
            continue
        if isinstance(record, dict) and type(record.get("step")) is int and "kind" in record:
            found.append(record)
    return found


def _total_samples(settings: Mapping[str, Any]) -> int:
    """What a run will have seen at its end; 0 where its data are not here."""
    epochs, samples = settings.get("train.epochs"), settings.get("data.epoch_samples")
    steps, batch = settings.get("train.max_steps"), settings.get("train.global_batch")
    samples = samples or settings.get(f"{WRITER}.samples")
    if samples is None:
        folders = settings.get("data.train")
        with suppress(MpidlError, OSError):
            each = folders if isinstance(folders, list) else [folders]
            samples = sum(load_manifest(str(one)).samples for one in each)
    totals = [
        one * other
        for one, other in ((samples, epochs), (steps, batch))
        if type(one) is int and type(other) is int and one > 0
    ]
    return min(totals, default=0)
