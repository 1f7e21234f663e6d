"""CUDA graph capture, with a fallback to eager launches."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import cupy as cp

from mpidl.base.accelerator.streams import using_stream
from mpidl.base.environment import nccl_abort
from mpidl.base.garbage import without_collection
from mpidl.base.log import logger

Work = Callable[[], None]
_launch_streams: dict[int, int] = {}  # for each capturing stream, the stream that was current


def executing_stream(stream: int) -> int:
    """Return the stream that will execute the work of `stream`, which differs during a capture."""
    return _launch_streams.get(stream, stream)


def _allocate(size: int) -> Any:
    """Allocate GPU memory for the memory pool that CUDA graphs use.

    If CUDA runs out of memory, a CuPy pool normally frees its unused blocks and retries. Captured
    graphs still refer to those blocks, so this function raises MemoryError, which the pool does not
    handle.
    """
    try:
        return cp.cuda.MemoryPointer(cp.cuda.Memory(size), 0)
    except cp.cuda.runtime.CUDARuntimeError as error:
        raise MemoryError(str(error)) from error


class Graphs:
    """Captures CUDA graphs on one device. After one failed capture, all work runs eagerly.

    A graph needs its temporaries at fixed addresses. Graphs never run concurrently, so they share
    one memory pool, and an array allocated during a capture is valid only until another graph is
    launched. The pool is emptied when the last launch function is garbage collected.
    """

    def __init__(self) -> None:
        self._device = cp.cuda.Device()
        self._stream = cp.cuda.Stream(non_blocking=True)
        self._pool = cp.cuda.MemoryPool(_allocate)
        self._live = 0  # graphs that exist or are being captured
        self.failed = False

    @property
    def nbytes(self) -> int:
        """Return the size of the memory pool of the graphs."""
        return int(self._pool.total_bytes())

    def capture(self, work: Work) -> Work:
        """Run `work` and return a function that replays it; see `Ops.capture`."""
        work()  # compiles kernels and selects algorithms, which is not allowed during capture
        if self.failed:
            return work
        try:
            return self.capture_only(work)
        except Exception as error:
            self.failed = True
            logger.notice(f"no CUDA graphs ({type(error).__name__}: {error}): kernels run eagerly")
            return work

    def capture_only(self, work: Work) -> Work:
        """Capture `work` without running it; see `Ops.capture_only`."""
        self._live += 1
        if self._live == 1:
            cp.get_default_memory_pool().free_all_blocks()  # the temporaries of the eager run
            self._pool.set_limit(size=0)  # at a limit, the pool would also free blocks
        try:
            graph = self._record(work)
        except BaseException:
            self._release()
            raise

        def launch() -> None:
            graph.launch()

        weakref.finalize(launch, self._release).atexit = False
        return launch

    def _record(self, work: Work) -> Any:
        """Capture the launches of `work` into a graph without executing them."""
        stream = self._stream
        _launch_streams[stream.ptr] = cp.cuda.get_current_stream().ptr
        try:
            allocator = cp.cuda.using_allocator(self._pool.malloc)
            # The garbage collector could free device memory, which would end the capture.
            with using_stream(stream), allocator, without_collection():
                stream.begin_capture()
                try:
                    work()
                except BaseException:
                    with suppress(Exception):  # ending an invalidated capture raises again
                        stream.end_capture()
                    raise
                return stream.end_capture()
        finally:
            del _launch_streams[stream.ptr]

    def _release(self) -> None:
        """Record that a graph was destroyed; after the last graph, free unused memory."""
        self._live -= 1
        self.trim()

    def trim(self) -> None:
        """Free the unused memory of the pool, if no graph refers to it."""
        if not self._live and not nccl_abort.is_set():
            with self._device:
                self._pool.free_all_blocks()
