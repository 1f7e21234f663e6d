"""Work that is captured as a CUDA graph, and what happens where that fails."""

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
    """Captures work on one device, until that fails once: from then on work is launched anew.

    A graph needs its temporaries at the same addresses each time: they come from a memory pool that
    belongs to it, and which is freed when nobody can launch the graph any more.
    """

    def __init__(self) -> None:
        self._device = cp.cuda.Device()
        self._stream = cp.cuda.Stream(non_blocking=True)
        self._retired: list[Any] = []
        self._recording = False
        self.failed = False

    def capture(self, work: Work) -> Work:
        """Do `work`, and return what does the same again; see `Ops.capture`."""
        work()  # compiles kernels and chooses algorithms, which a capture could not
        if self.failed:
            return work
        pool = cp.cuda.MemoryPool()
        try:
            graph = self._record(work, pool)
        except Exception as error:
            self.failed = True
            self._retire(pool)
            logger.notice(
                f"no CUDA graphs ({type(error).__name__}: {error}): work is launched singly"
            )
            return work

        def launch() -> None:
            graph.launch()

        weakref.finalize(launch, self._retire, pool).atexit = False
        return launch

    def _record(self, work: Work, pool: Any) -> Any:
        """Write down what `work` launches; nothing of it runs."""
        stream = self._stream
        with stream, cp.cuda.using_allocator(pool.malloc), self._undisturbed():
            stream.begin_capture()
            try:
                work()
            except BaseException:
                with suppress(Exception):  # a capture that was lost says so again
                    stream.end_capture()
                raise
            return stream.end_capture()

    @contextmanager
    def _undisturbed(self) -> Iterator[None]:
        """No memory of the device is freed meanwhile, neither by the collector."""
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
        """Give the memory of dropped graphs back; results may still lie in some of it."""
        self._retired.append(pool)
        if self._recording:
            return
        with self._device:
            for each in self._retired:
                each.free_all_blocks()
            self._retired = [each for each in self._retired if each.total_bytes()]
