"""Pauses Python's garbage collector during staging, to avoid a deadlock with h5py.

A read of a file that is still being copied blocks inside h5py and holds its global lock. Automatic
collection can run in any thread. If it ran in the copying thread and finalized an h5py object, that
thread would wait for the lock while the reader waits for its bytes. So automatic collection is off
during staging, and the training loop collects between steps.
"""

from __future__ import annotations

import gc
import threading
import time
from typing import Any

STEPS = 50  # between collections
_TICK = 1e-4  # seconds


class Collector:
    """Pauses automatic garbage collection. Any thread may pause and resume it.

    It sets the collection threshold to 0 instead of calling `gc.disable`, which the capture of a
    CUDA graph uses: a `resume` in the staging thread must not end that pause too.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._pauses = 0
        self._was_on = False
        self._thresholds = gc.get_threshold()
        self._steps = 0
        self._running = threading.Event()
        gc.callbacks.append(self._note)

    def _note(self, phase: str, info: dict[str, Any]) -> None:
        if phase == "start":
            self._running.set()
        else:
            self._running.clear()

    @property
    def is_collecting(self) -> bool:
        return self._running.is_set()

    def pause(self) -> None:
        """Disable automatic collection and wait for a running collection to finish."""
        with self._lock:
            self._pauses += 1
            if self._pauses > 1:
                return
            self._thresholds = gc.get_threshold()
            self._was_on = gc.isenabled() and self._thresholds[0] > 0
            gc.set_threshold(0)
            while self._running.is_set():
                time.sleep(_TICK)

    def resume(self) -> None:
        """Undo one call of `pause`."""
        with self._lock:
            self._pauses -= 1
            if not self._pauses:
                gc.set_threshold(*self._thresholds)

    def step(self) -> None:
        """Collect every `STEPS` calls while paused. Must not be called from a staging thread."""
        if self._pauses and self._was_on:
            self._steps += 1
            if self._steps % STEPS == 0:
                gc.collect(1)


COLLECTOR = Collector()
