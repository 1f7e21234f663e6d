"""Flight recorder: logs this rank's activity to its node's file, which survives a crash.

The file is memory-mapped, so recording a phase or collective takes under a microsecond, and the
operating system keeps the data if the process is killed. A background thread writes a heartbeat and
dumps the stacks on SIGTERM. `mpidl why` reads the files of all nodes.
"""

from __future__ import annotations

import mmap
import os
import re
import resource
import signal
import socket
import threading
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from time import monotonic
from types import FrameType
from typing import TYPE_CHECKING, Any

from mpidl.base.files import remove_tree, sharedfs
from mpidl.base.files.outages import (
    describe_outage,
    ignoring_outages,
)
from mpidl.base.log import logger
from mpidl.comm import journal, phases
from mpidl.comm.fault import flight
from mpidl.comm.fault.clock import RUNNING_TIME
from mpidl.comm.fault.flight import (
    AT_ALIVE,
    AT_COUNT,
    AT_END,
    AT_FROZEN,
    AT_JOURNAL,
    AT_RING,
    NodeSlot,
    Stacks,
)
from mpidl.errors import MpidlError, outage_code

if TYPE_CHECKING:  # a launched script must be the first to import NumPy
    from mpidl.comm.context import Context

_enter: Any = None
try:
    from mpidl._kernels import fast_shared

    _record_fast = fast_shared.record
    _enter = getattr(fast_shared, "enter", None)  # missing if the kernels are outdated
except ImportError:  # built without Python.h
    _record_fast = None

TICK = 0.2  # heartbeat interval in seconds; short, as mpirun follows SIGTERM with SIGKILL
FREEZE = 3.0  # heartbeat gaps longer than this many seconds are recorded
CODES = {phase: code for code, phase in enumerate(phases.PHASES)}
# Module-level aliases: the attribute lookups would take a third of the time of an event
_pack, LENGTH, KEPT = flight.PHASE.pack_into, flight.PHASE.size, flight.KEPT


class Recorder:
    """Records this rank's phases and collectives in a file, for diagnosis after a crash.

    It must be created in the main thread, and records until `close`. No locks are needed: the main
    thread writes the phases, and a background thread writes the heartbeat and the memory use.

    Args:
        folder: Folder for the records of the job; it must exist.
        wall: Current time on rank 0 in seconds since 1970, used because node clocks may differ.
        nodes: Number of nodes of the job.
        slot: This rank's position in the file of its node. By default the rank has its own file.
        is_guest: Install no Python handler for SIGTERM. A user's script would find and call it, and
            it cannot run while PyTorch waits in a collective.

    Raises:
        OSError: The file cannot be written, or the disk is full.
    """

    def __init__(
        self,
        folder: Path,
        rank: int,
        ranks: int,
        *,
        wall: float | None = None,
        nodes: int = 1,
        slot: NodeSlot | None = None,
        is_guest: bool = False,
    ) -> None:
        now, slot = time.monotonic(), slot or NodeSlot(rank)
        self.path = slot.path(folder)
        sharedfs.refresh(folder)
        self._memory = _map(self.path, slot)
        self._text_offset = slot.text_offset
        self.stacks = Stacks(self.path, slot.text_offset + flight.SIGNAL_BYTES)
        node = socket.gethostname().encode()[:63]
        header = (flight.MAGIC, rank, ranks, os.getpid(), wall or time.time(), now, node)
        flight.HEADER.pack_into(self._memory, 0, *header)
        flight.ALIVE.pack_into(self._memory, AT_ALIVE, now)
        collectives = self._create_views()
        self._over = threading.Event()
        self._ended = False
        self.rank = rank
        self._delay = flight.delay(ranks, nodes)
        self._signals = os.open(self.path, os.O_RDWR | os.O_NONBLOCK)
        os.lseek(self._signals, slot.text_offset, os.SEEK_SET)
        self._wakeup = signal.set_wakeup_fd(self._signals, warn_on_full_buffer=False)
        self._handler = signal.getsignal(signal.SIGTERM)
        if is_guest:
            self.stacks.write_on_sigterm()
        elif self._handler is signal.SIG_DFL:  # only signals with a handler are noted
            signal.signal(signal.SIGTERM, _terminate)
        journal.latest.journal = self._journal
        if _record_fast is not None:
            _record_fast(collectives)
        journal.reports.append(self._watchdog_reports)
        phases.listen(self.note)
        self.note(*phases.current())
        if self._delay:  # a node that is lost at once must have a record too
            os.fdatasync(self._signals)
        self._thread = threading.Thread(target=self._heartbeat, name="mpidl-recorder", daemon=True)
        self._thread.start()

    def _create_views(self) -> memoryview:
        """Bind the parts of the record to `_memory`, and return the part for collectives."""
        collectives = memoryview(self._memory)[AT_JOURNAL : flight.SIZE]
        self._journal = journal.CollectiveJournal(collectives)
        self._count = memoryview(self._memory)[AT_COUNT : AT_COUNT + 8].cast("Q")
        totals = memoryview(self._memory)[flight.AT_TOTALS : flight.AT_TOTALS + 8 * flight.PLACES]
        self._totals = totals.cast("d")
        if _enter is not None:
            self.note = partial(_enter, memoryview(self._memory), CODES)  # type: ignore[method-assign]
        return collectives

    def note(self, phase: str, step: int) -> None:
        """Record the start of a phase."""
        count, code, place, now = self._count[0], CODES[phase], self._journal.place, monotonic()
        self._add_time(now)
        _pack(self._memory, AT_RING + count % KEPT * LENGTH, now, step, code)
        self._count[0] = count + 1  # written last, so readers never see a partial entry
        place[1] = step  # journal.STEP and PHASE, for the collectives to come
        place[2] = code

    def _add_time(self, now: float) -> None:
        """Add the time elapsed in the most recent phase to that phase's total."""
        if count := self._count[0]:
            offset = AT_RING + (count - 1) % KEPT * LENGTH
            begun, _, code = flight.PHASE.unpack_from(self._memory, offset)
            self._totals[code] += now - begun

    def _heartbeat(self) -> None:
        """Write heartbeats until closed, and dump the stacks after SIGTERM."""
        last = flushed = time.monotonic()
        RUNNING_TIME.tick()
        while not self._over.wait(TICK):
            RUNNING_TIME.tick()
            now = time.monotonic()
            if now - last > FREEZE:
                flight.FROZEN.pack_into(self._memory, AT_FROZEN, last, now)
            flight.ALIVE.pack_into(self._memory, AT_ALIVE, now)
            self._note_memory()
            last = now
            if signal.SIGTERM in self.signals():
                self.stacks.write()
            if self._delay and now - flushed > self._delay:
                flushed = now
                with ignoring_outages():
                    os.fdatasync(self._signals)  # also what was written through memory

    def signals(self) -> bytes:
        """Return the numbers of the signals received so far, up to a fixed count.

        Further signals are overwritten, so that they cannot spill into the file's stack dump area.
        """
        count = os.lseek(self._signals, 0, os.SEEK_CUR) - self._text_offset
        if count > flight.SIGNALS:
            os.lseek(self._signals, self._text_offset + flight.SIGNALS, os.SEEK_SET)
        with ignoring_outages():
            return os.pread(self._signals, flight.SIGNALS, self._text_offset) if count else b""
        return b""

    def dump_stacks(self) -> None:
        """Record the current stacks in place of earlier ones."""
        self.stacks.replace()

    def _note_memory(self) -> None:
        used = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss << 10
        flight.COUNT.pack_into(self._memory, flight.AT_MEMORY, used)

    def _watchdog_reports(self, text: str, causes: Sequence[int]) -> None:
        """Dump the stacks after a watchdog timeout, and record any `text` as the exit reason."""
        self.stacks.write()
        if text:
            self.end("watchdog", text, causes)

    def end(self, how: str, reason: str = "", causes: Sequence[int] = ()) -> None:
        """Record how this rank ends. Only the first call has an effect.

        Args:
            how: How this rank ends, one of `flight.ENDS`.
            reason: Message of the error that ends it.
            causes: Ranks that are responsible for the end.
        """
        if not self._ended:
            self._ended = True
            record = flight.end_record(time.monotonic(), how, reason, causes)
            self._memory[AT_END : AT_END + len(record)] = record

    def _causes(self, error: BaseException) -> list[int]:
        """Return the rank that caused `error`, or [] if all ranks raised it independently."""
        named = re.match(r"rank (\d{1,7})\b", getattr(error, "where", ""))
        if named:
            return [int(named[1])]
        return [] if getattr(error, "agreed", False) else [self.rank]

    def close(self, error: BaseException | None = None) -> None:
        """Stop recording; the file stays.

        Args:
            error: Exception that has ended the job; None if there was none.
        """
        if self._over.is_set():
            return
        if error is not None:
            from mpidl.storage import current_operation

            message = current_operation().redact_error(error)
            reason = f"{type(error).__name__}: {message}"
            if outage_code(error):
                reason = f"{describe_outage(error)}; {reason}"
            self.end("error", reason, self._causes(error))
        self._over.set()
        self._thread.join()
        RUNNING_TIME.stop()
        self._add_time(monotonic())
        self._note_memory()
        phases.forget(self.note)
        journal.reports.remove(self._watchdog_reports)
        journal.latest.journal = None
        if _record_fast is not None:
            _record_fast(None)
        self.stacks.close()
        signal.set_wakeup_fd(self._wakeup)
        if signal.getsignal(signal.SIGTERM) is _terminate:
            signal.signal(signal.SIGTERM, self._handler)
        with ignoring_outages():
            os.close(self._signals)
        # Unmap the file, because NFS cannot remove the folder of a file that is in use.
        self._memory = memoryview(bytearray(self._memory))
        self._create_views()


def open_recorder(run: Path, context: Context) -> Recorder | None:
    """Start recording a new job of a run; log a note and return None on failure. Collective."""
    recorder = None
    folder = ""
    try:
        folder = context.on_root(lambda: str(flight.create_job(run)), "the flight recorder", str)
        wall = context.bcast_object(time.time(), float)  # the ranks have just synchronized
        with context.fail_together("the flight recorder"):
            slot = NodeSlot(context.node, context.local_rank, context.local_size)
            ranks = context.rank, context.size
            recorder = Recorder(Path(folder), *ranks, wall=wall, nodes=context.nodes, slot=slot)
    except MpidlError as error:  # a job works without a recorder
        if recorder is not None:
            recorder.close(error)
        if context.is_root and folder:
            remove_tree(folder)
        if context.is_root:
            logger.notice(f"no flight recorder, so 'mpidl why' will not work: {error.what}")
        return None
    return recorder


def _terminate(number: int, frame: FrameType | None) -> None:
    """Perform the default action of SIGTERM."""
    signal.signal(number, signal.SIG_DFL)
    signal.raise_signal(number)


def _map(path: Path, slot: NodeSlot) -> Any:
    """Create the node's file if necessary, and memory-map this rank's zero-filled record.

    The record is written first, because writing to a mapped hole on a full disk would cause
    SIGBUS.
    """
    with open(os.open(path, os.O_RDWR | os.O_CREAT, 0o666), "rb+") as file:
        file.write(flight.NODE_HEADER.pack(flight.NODE_MAGIC, slot.total))
        file.seek(slot.record_offset)
        file.write(bytes(flight.SIZE))
        file.flush()
        mapped = mmap.mmap(file.fileno(), slot.record_offset + flight.SIZE)
    return memoryview(mapped)[slot.record_offset :]
