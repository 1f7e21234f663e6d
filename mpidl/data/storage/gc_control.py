"""Pauses Python's garbage collector while datasets are copied to the nodes, to avoid a deadlock.

A read of a file that is still being copied blocks inside h5py, holding h5py's global lock.
Automatic collection can run in any thread. If it ran in the copying thread and finalized an h5py
object, that thread would wait for the lock while the reader waits for the data. Automatic
collection is therefore off during the copy, and the training loop collects garbage between steps.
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

    It sets the collection threshold to 0 instead of calling `gc.disable`. CUDA graph capture uses
    `gc.disable`, and a call of `resume` in another thread must not enable collection during a
    capture.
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
        """Count a training step; while paused, collect garbage every `STEPS` steps.

        The threads that copy datasets must not call this method.
        """
        if self._pauses and self._was_on:
            self._steps += 1
            if self._steps % STEPS == 0:
                gc.collect(1)


COLLECTOR = Collector()
