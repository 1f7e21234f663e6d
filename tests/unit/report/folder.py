"""Folders of runs as training leaves them, without training."""

from __future__ import annotations

import json
import struct
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from mpidl.comm.fault import flight
from mpidl.comm.phases import PHASES

STEPS = 400


def write_run(
    folder: Path,
    losses: Sequence[float] = (),
    *,
    settings: Mapping[str, Mapping[str, Any]] | None = None,
    tests: Sequence[Mapping[str, float]] = (),
    ranks: Sequence[Mapping[str, float]] = (),
    end: str = "finished",
    reason: str = "",
) -> Path:
    """Write the files of a run that the report reads.

    Args:
        folder: Made here.
        losses: Of the training batches, ten steps apart.
        settings: Sections of its configuration.
        tests: Metrics of evaluations, evenly spread over the steps.
        ranks: Seconds in each phase, of each rank.
        end: How its job ended; "": it was killed.
        reason: Of an error.
    """
    folder.mkdir(parents=True)
    config = {"optim": {"name": "sgd", "lr": 0.1}, "train": {"output": str(folder)}}
    (folder / "config.json").write_text(json.dumps(config | dict(settings or {})))
    records = [
        {"kind": "step", "step": 10 * n + 1, "loss": loss, "lr": 0.1, "seconds": n + 1.0}
        | {"seen": 320 * n, "sent_bytes": 10**6 * n}
        for n, loss in enumerate(losses)
    ]
    every = 10 * len(losses) // (len(tests) or 1)
    records += [
        {"kind": "evaluation", "step": every * n, "epoch": n, "seconds": 1.0 * n, **one}
        for n, one in enumerate(tests, 1)
    ]
    records.sort(key=lambda record: record["step"])
    lines = "".join(f"{json.dumps(record)}\n" for record in records)
    (folder / "metrics.jsonl").write_text(lines)
    for rank, seconds in enumerate(ranks):
        _write_flight(folder / "flight" / "job", rank, len(ranks), seconds, (end, reason))
    return folder


def _write_flight(
    job: Path, rank: int, ranks: int, seconds: Mapping[str, float], end: tuple[str, str]
) -> None:
    job.mkdir(parents=True, exist_ok=True)
    raw = bytearray(flight.SIZE)
    flight.HEADER.pack_into(raw, 0, flight.MAGIC, rank, ranks, 9, 1e9, 5.0, b"node%d" % rank)
    flight.COUNT.pack_into(raw, flight.AT_COUNT, 1)
    flight.PHASE.pack_into(raw, flight.AT_RING, 6.0, STEPS, PHASES.index("finish"))
    flight.COUNT.pack_into(raw, flight.AT_MEMORY, 3 << 30)
    totals = [seconds.get(phase, 0.0) for phase in PHASES]
    struct.pack_into(f"={len(totals)}d", raw, flight.AT_TOTALS, *totals)
    if end[0]:
        causes = [0] if end[1] else []
        record = flight.end_record(7.0, end[0], end[1], causes)
        raw[flight.AT_END : flight.AT_END + len(record)] = record
    header = flight.NODE_HEADER.pack(flight.NODE_MAGIC, 1)
    flight.NodeSlot(rank).path(job).write_bytes(header + raw)
