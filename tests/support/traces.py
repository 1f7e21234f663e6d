"""Reads and queries Perfetto traces."""

from __future__ import annotations

import csv
import shutil
import subprocess
from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest

from mpidl.report.perfetto import Slice

perfetto = pytest.importorskip("perfetto.protos.perfetto.trace.perfetto_trace_pb2")


def read(trace: bytes) -> list[Slice]:
    """The slices of a trace by its tracks, as Perfetto pairs their ends."""
    parsed = perfetto.Trace()
    parsed.ParseFromString(trace)
    tracks: dict[int, str] = {}
    names: dict[tuple[int, int], str] = {}
    stacks: dict[int, list[Any]] = defaultdict(list)
    found, before = [], 0
    for packet in parsed.packet:
        if packet.HasField("track_descriptor"):
            own = packet.track_descriptor
            tracks[own.uuid] = own.thread.thread_name or own.process.process_name
            continue
        writer, event = packet.trusted_packet_sequence_id, packet.track_event
        names |= {(writer, one.iid): one.name for one in packet.interned_data.event_names}
        before = 0 if packet.sequence_flags & 1 else before
        assert packet.timestamp >= before, "packets of a writer lie in the order of time"
        before = packet.timestamp
        if event.type == event.TYPE_SLICE_BEGIN:
            notes = [one.uint_value for one in event.debug_annotations]
            flow = event.flow_ids[0] if event.flow_ids else 0
            stacks[event.track_uuid].append(
                (packet.timestamp, names[writer, event.name_iid], flow, notes)
            )
        else:
            begun, name, flow, notes = stacks[event.track_uuid].pop()
            track = tracks[event.track_uuid]
            own = {"bytes": notes[0]} if notes else {}
            found.append(Slice(track, name, begun, packet.timestamp, flow, own))
    assert not any(stacks.values())
    return found


SHELL = shutil.which("trace_processor_shell")


def ask(trace: Path, query: str) -> list[dict[str, str]]:
    """The rows that Perfetto's own program finds in a trace."""
    file = trace.with_suffix(".sql")
    file.write_text(query)
    done = subprocess.run(
        [str(SHELL), "-q", file, trace], capture_output=True, text=True, timeout=60, check=True
    )
    return list(csv.DictReader(done.stdout.strip().splitlines()))
