"""Encode traces in Perfetto's format, for ui.perfetto.dev and its trace processor.

A trace is a sequence of Protocol Buffers packets, so the traces of several processes can be
concatenated. The few required fields are encoded by hand: see `TracePacket` and `TrackEvent` in
Perfetto's protos/perfetto/trace.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from functools import lru_cache
from operator import itemgetter
from typing import NamedTuple

BEGIN, END = 1, 2  # TrackEvent.Type
CLEARED, NEEDED = 1, 2  # TracePacket.SequenceFlags: interned names are cleared, and are needed
EVENT_NAMES, NOTE_NAMES = 2, 3  # fields of InternedData
CLOCK = 6  # BUILTIN_CLOCK_BOOTTIME, the default clock of a trace

_ORDER = itemgetter(0, 1, 2, 3)  # ends before beginnings, outer slices before inner ones


class Slice(NamedTuple):
    """A named time interval on one thread's timeline (track) in a Perfetto trace.

    Attributes:
        track: The name of the thread.
        begun: Start time in ns.
        ended: End time in ns. A slice lasts at least 1 ns.
        flow: Slices with the same nonzero id are connected by arrows in time order.
        notes: Integer annotations by name.
    """

    track: str
    name: str
    begun: int
    ended: int
    flow: int = 0
    notes: Mapping[str, int] = {}


def encode_trace(process: int, name: str, slices: Sequence[Slice]) -> bytes:
    """Return the trace packets of one process.

    Args:
        process: A unique process id, starting at 1.
        name: Name of the process.
        slices: The slices in any order. Partially overlapping slices go to additional tracks.
    """
    lines = _assign_tracks(
        [span._replace(ended=max(span.ended, span.begun + 1)) for span in slices]
    )
    packets = [_describe_process(process, name)]
    for number, (track, _) in enumerate(lines, 1):
        packets.append(_describe_thread(process, number, track))
    events = []
    for number, (_, spans) in enumerate(lines, 1):
        uuid = _uuid(process, number)
        events += [(span.begun, 1, -span.ended, uuid, span) for span in spans]
        events += [(span.ended, 0, -span.begun, uuid, span) for span in spans]
    events.sort(key=_ORDER)
    writer = _Events(process)
    packets += [
        _time(time) + (writer.begin(uuid, span) if begins else writer.end(uuid))
        for time, begins, _, uuid, span in events
    ]
    return b"".join([_bytes(1, packet) for packet in packets])


def _assign_tracks(slices: Sequence[Slice]) -> list[tuple[str, list[Slice]]]:
    """Distribute time intervals over trace timelines, so that none overlap only partly."""
    lines: dict[str, list[_Line]] = {}
    for span in sorted(slices, key=lambda span: (span.begun, -span.ended)):
        rows = lines.setdefault(span.track, [])
        if not any(line.take(span) for line in rows):
            rows.append(_Line())
            rows[-1].take(span)
    return [
        (f"{track} {number}" if number > 1 else track, line.slices)
        for track, rows in lines.items()
        for number, line in enumerate(rows, 1)
    ]


class _Line:
    """One timeline of a Perfetto trace. Its intervals are either disjoint or nested."""

    def __init__(self) -> None:
        self.slices: list[Slice] = []
        self._ends: list[int] = []  # end times of the open slices

    def take(self, span: Slice) -> bool:
        """Add a time interval and return True, or return False if it would overlap only partly."""
        while self._ends and self._ends[-1] <= span.begun:
            self._ends.pop()
        if self._ends and span.ended > self._ends[-1]:
            return False
        self.slices.append(span)
        self._ends.append(span.ended)
        return True


class _Events:
    """Encodes Perfetto trace events, without timestamps. Repeated names are replaced by ids.

    Identical packets are cached for speed: each step has tens of events, and all ranks wait while
    the events are encoded.

    Args:
        process: The process id, which is also used as the packet sequence id.
    """

    def __init__(self, process: int) -> None:
        self._writer = _number(10, process)
        self._flags = _number(13, CLEARED | NEEDED)  # for the first packet only
        self._numbers: dict[tuple[int, str], int] = {}  # (field, string) -> interned id
        self._plain: dict[tuple[int, str], bytes] = {}  # cached events without flow or notes
        self._ends: dict[int, bytes] = {}

    def end(self, uuid: int) -> bytes:
        """Return the Perfetto event that ends the innermost open interval on timeline `uuid`."""
        if uuid not in self._ends:
            self._ends[uuid] = self._packet(_number(9, END) + _number(11, uuid), b"")
        return self._ends[uuid]

    def begin(self, uuid: int, span: Slice) -> bytes:
        """Return the Perfetto event that starts the interval `span` on timeline `uuid`."""
        plain = not span.flow and not span.notes
        if plain and (uuid, span.name) in self._plain:
            return self._plain[uuid, span.name]
        number, new = self._intern(EVENT_NAMES, span.name)
        event = _number(9, BEGIN) + _number(11, uuid) + _number(10, number)
        for text, value in span.notes.items():
            key, more = self._intern(NOTE_NAMES, text)
            new += more
            event += _bytes(4, _number(1, key) + _number(3, max(value, 0)))
        if span.flow:
            event += _key(47, 1) + struct.pack("<Q", span.flow)
        packet = self._packet(event, new)
        if plain and not new:
            self._plain[uuid, span.name] = packet
        return packet

    def _packet(self, event: bytes, new: bytes) -> bytes:
        flags, self._flags = self._flags, _number(13, NEEDED)
        interned = _bytes(12, new) if new else b""
        return self._writer + flags + interned + _bytes(11, event)

    def _intern(self, field: int, text: str) -> tuple[int, bytes]:
        """Return a string's id in the Perfetto trace, and on first use also its definition."""
        if (field, text) in self._numbers:
            return self._numbers[field, text], b""
        number = self._numbers[field, text] = len(self._numbers) + 1
        entry = _number(1, number) + _bytes(2, text.encode("utf-8", "replace"))
        return number, _bytes(field, entry)


def _describe_process(process: int, name: str) -> bytes:
    descriptor = _number(1, process) + _bytes(6, name.encode("utf-8", "replace"))
    return _bytes(60, _number(1, _uuid(process, 0)) + _bytes(3, descriptor))


def _describe_thread(process: int, number: int, name: str) -> bytes:
    descriptor = _number(1, process) + _number(2, process * 100 + number) + _bytes(5, name.encode())
    return _bytes(60, _number(1, _uuid(process, number)) + _bytes(4, descriptor))


def _uuid(process: int, number: int) -> int:
    return process << 16 | number << 1 | 1


def _key(field: int, wire: int) -> bytes:
    return _varint(field << 3 | wire)


def _time(time: int) -> bytes:
    """Encode a Perfetto timestamp field, reusing the cached encoding of its high bits."""
    low = (time & 127 | 128, time >> 7 & 127 | 128, time >> 14 & 127 | 128)
    return _TIME + bytes(low) + _varint(time >> 21)


def _number(field: int, value: int) -> bytes:
    return _key(field, 0) + _varint(value)


def _bytes(field: int, value: bytes) -> bytes:
    return _key(field, 2) + _varint(len(value)) + value


@lru_cache(4096)
def _varint(value: int) -> bytes:
    """Encode a varint: seven bits per byte, least significant first."""
    encoded = bytearray()
    while value > 127:
        encoded.append(value & 127 | 128)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)


_TIME = _key(8, 0)
