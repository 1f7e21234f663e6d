"""CUDA graph capture, with a fallback to eager launches."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import cupy as cp

from mpidl.log import logger

Work = Callable[[], None]


class Graphs:
    """Captures CUDA graphs on one device. After one failed capture, all work runs eagerly.

    A graph needs its temporaries at fixed addresses, so each graph has a private memory pool. The
    pool is freed when the graph's launch function is garbage collected.
    """

    def __init__(self) -> None:
        self._device = cp.cuda.Device()
        self._stream = cp.cuda.Stream(non_blocking=True)
        self._retired: list[Any] = []
        self._recording = False
        self.failed = False

    def capture(self, work: Work) -> Work:
        """Run `work` and return a function that replays it; see `Ops.capture`."""
        work()  # compiles kernels and selects algorithms, which is not allowed during capture
        if self.failed:
            return work
        pool = cp.cuda.MemoryPool()
        try:
            graph = self._record(work, pool)
        except Exception as error:
            self.failed = True
            self._retire(pool)
            logger.notice(f"no CUDA graphs ({type(error).__name__}: {error}): kernels run eagerly")
            return work

        def launch() -> None:
            graph.launch()

        weakref.finalize(launch, self._retire, pool).atexit = False
        return launch

    def _record(self, work: Work, pool: Any) -> Any:
        """Capture the launches of `work` into a graph without executing them."""
        stream = self._stream
        with stream, cp.cuda.using_allocator(pool.malloc), self._undisturbed():
            stream.begin_capture()
            try:
                work()
            except BaseException:
                with suppress(Exception):  # ending an invalidated capture raises again
                    stream.end_capture()
                raise
            return stream.end_capture()

    @contextmanager
    def _undisturbed(self) -> Iterator[None]:
        """Prevent device memory from being freed, including by the garbage collector."""
        enabled = gc.isenabled()
        gc.disable()
        self._recording = True
        try:
            yield
        finally:
            self._recording = False
            if enabled:
                gc.enable()

    def _retire(self, pool: Any) -> None:
        """Free a destroyed graph's memory pool, or retry later if its arrays are still in use."""
        self._retired.append(pool)
        if self._recording:
            return
        with self._device:
            for each in self._retired:
                each.free_all_blocks()
            self._retired = [each for each in self._retired if each.total_bytes()]
