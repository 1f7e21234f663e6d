"""A queue that runs a process group's collectives and future callbacks in a deterministic order.

A callback enters the queue when the program attaches it to a future. Any collectives that the
callback issues run immediately. All ranks therefore run their collectives in the same order,
regardless of thread scheduling.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from datetime import timedelta
from typing import Any, NoReturn

import torch
import torch.distributed as c10d

from mpidl.base.log import logger
from mpidl.base.patches import private
from mpidl.base.patches.untraced import untraced
from mpidl.errors import CollectiveError
from mpidl.torch.backend.tensors import ProcessGroupError, StreamOrder

_futures = threading.Lock()  # orders the creation of a future and the completion of its work


def seconds(timeout: timedelta | None) -> float | None:
    """Convert a timeout to seconds. PyTorch passes zero or a negative value for no timeout."""
    return timeout.total_seconds() if timeout and timeout > timedelta(0) else None


class GroupWork(c10d.Work):  # type: ignore[misc]
    """An operation in progress.

    Args:
        owner: The `WorkQueue` or `Port` that completes the operation.
        outputs: The result: a list of tensors, or the value that a callback returns.

    Attributes:
        finished: Whether the operation has completed or failed.
        error: The exception of a failed operation.
        source: Rank from which a receive got its message.
    """

    finished = False
    error: BaseException | None = None
    source = -1
    _future: Any = None

    def __init__(self, owner: Any, outputs: Any) -> None:
        super().__init__()
        self.owner = owner
        self.outputs = outputs

    def finish(self, error: BaseException | None = None) -> None:
        """Mark the operation as complete, and complete its future."""
        if isinstance(error, CollectiveError) and not isinstance(error, RuntimeError):
            error = ProcessGroupError(
                error.what, where=error.where, remedy=error.remedy, agreed=error.agreed
            )
        with _futures:
            self.error, self.finished, future = error, True, self._future
            self._future = None  # the future refers to this object, and PyTorch hides cycles
        if future is not None:
            self._complete(future)

    def _complete(self, future: Any) -> None:
        if self.error is None:
            future.set_result(self.outputs)
        else:
            private.set_future_unwrap(future, _Failure.throw)
            future.set_result(_Failure(self.error))

    @untraced
    def wait(self, timeout: timedelta | None = None) -> bool:
        """Wait for the operation, and raise its error.

        Raises:
            ProcessGroupError: The operation failed, or is still in progress after `timeout`.
        """
        if not self.finished:
            self.owner.wait(self, seconds(timeout))
        if self.error is not None:
            raise self.error
        if not self.finished:
            raise ProcessGroupError(
                f"the operation timed out after {seconds(timeout):g} s",
                remedy="check that the other ranks make the matching call, or wait longer",
            )
        return True

    def get_future(self) -> Any:
        """Return a future of the outputs."""
        with _futures:
            future = self._future or _OrderedFuture(self)
            if not self.finished:
                self._future = future
                return future
        self._complete(future)
        return future

    def is_completed(self) -> bool:
        return self.finished

    def is_success(self) -> bool:
        return self.error is None

    def exception(self) -> BaseException | None:
        return self.error

    def result(self) -> Any:
        self.wait()
        return self.outputs

    def source_rank(self) -> int:
        return self.source

    _source_rank = source_rank
    synchronize = block_current_stream = wait


class StreamWork(GroupWork):
    """An operation that is enqueued on a stream. Waiting blocks a stream, not the host."""

    finished = True

    def __init__(self, order: StreamOrder, outputs: Any) -> None:
        super().__init__(None, outputs)
        self._order = order
        self._event = order.stream.record_event()

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Make the current stream wait for the operation."""
        self._order.follow(self._event)
        return True

    def get_future(self) -> Any:
        """Return a completed future whose consumers wait for the stream."""
        future = torch.futures.Future(devices=[self._order.tensor.device])
        with self._order.entered(synchronize=False):
            future.set_result(self.outputs)
        return future

    def is_completed(self) -> bool:
        return bool(self._event.query())

    synchronize = block_current_stream = wait


class _Failure:
    """A placeholder result that makes a `Future` raise `error`.

    PyTorch's C++ code ignores `Future.set_exception`. It does pickle a future's result to find the
    tensors in it, so this object raises the error when it is pickled.
    """

    def __init__(self, error: BaseException) -> None:
        self.error = error

    def throw(self) -> NoReturn:
        raise self.error

    __reduce__ = throw

    def __repr__(self) -> str:
        return str(self.error)


class _OrderedFuture(torch.futures.Future):  # type: ignore[misc]
    """A future whose callbacks run in the order of the group's operations."""

    def __init__(self, work: GroupWork) -> None:
        super().__init__()
        self._work = work

    def wait(self) -> Any:
        self._work.wait()
        return super().wait()

    def then(self, callback: Callable[[Any], Any]) -> Any:
        queue = self._work.owner
        if not isinstance(queue, WorkQueue) or (self.done() and queue.is_idle()):
            return super().then(callback)
        chained = GroupWork(queue, None)

        def run() -> None:
            queue.wait(self._work, None)  # pending only if another callback has attached this one
            try:
                chained.outputs = callback(self)
            except Exception as error:
                raise RuntimeError(f"a callback of a future raised {error!r}") from error

        queue.submit(chained, run, is_async=True)
        return chained.get_future()

    def add_done_callback(self, callback: Callable[[Any], Any]) -> None:
        def run(future: Any) -> None:
            try:
                callback(future)
            except Exception as error:  # PyTorch also only logs it
                logger.error(f"a callback of a future raised {error!r}")

        self.then(run)


class WorkQueue:
    """Runs operations one at a time, in submission order.

    A background thread runs asynchronous operations. A thread that waits runs the pending
    operations itself, so a synchronous call on an idle queue involves no other thread. One
    condition variable protects the state.

    Args:
        threads: Whether a background thread may call MPI. If False, all operations are blocking.
    """

    def __init__(self, *, threads: bool) -> None:
        self._threads = threads
        self._pending: deque[tuple[GroupWork, Callable[[], None]]] = deque()
        self._lock = threading.Lock()
        self._changed = threading.Condition(self._lock)
        self._runner: int | None = None  # id of the thread that runs an operation
        self._thread: threading.Thread | None = None
        self._wanted = threading.Event()  # wakes the background thread
        self._waiters = 0
        self._closed = False

    def is_idle(self) -> bool:
        """Return whether no operation is pending or running."""
        with self._lock:
            return self._runner is None and not self._pending

    def submit(self, work: GroupWork, operation: Callable[[], None], *, is_async: bool) -> None:
        """Enqueue an operation that completes `work`, and wait for it unless `is_async` is set."""
        if self._runner == threading.get_ident():  # called from a callback
            _execute(work, operation)
            return
        self._pending.append((work, operation))
        if not (is_async and self._threads) or self._closed:
            self.wait(work, None)
            return
        if self._thread is None:
            with self._lock:
                if self._thread is None:
                    self._thread = threading.Thread(
                        target=self._serve, name="mpidl-process-group", daemon=True
                    )
                    self._thread.start()
        self._wanted.set()

    def wait(self, work: GroupWork, timeout: float | None) -> None:
        """Wait until `work` has finished, or until `timeout` seconds have passed."""
        if self._runner == threading.get_ident():  # a callback waits for a later operation
            while not work.finished and self._pending:
                _execute(*self._pending.popleft())
        elif timeout is None:
            while self._run_next(lambda: work.finished):
                pass
        else:
            with self._lock:
                self._sleep(lambda: work.finished, timeout)

    def _sleep(self, is_over: Callable[[], bool], timeout: float | None = None) -> None:
        self._waiters += 1
        try:
            self._changed.wait_for(is_over, timeout)
        finally:
            self._waiters -= 1

    def _run_next(self, is_over: Callable[[], bool]) -> bool:
        """Run the oldest pending operation unless `is_over()`; return whether to continue."""
        with self._lock:
            if self._runner is not None:
                self._sleep(lambda: self._runner is None or is_over())
            if is_over():
                return False
            self._runner = threading.get_ident()
            work, operation = self._pending.popleft()
        try:
            _execute(work, operation)
        finally:
            with self._lock:
                self._runner = None
                if self._waiters:
                    self._changed.notify_all()
        return not is_over()

    def _serve(self) -> None:
        while not self._closed:
            self._wanted.wait()
            self._wanted.clear()
            while self._run_next(lambda: not self._pending):
                pass

    def close(self) -> None:
        """Complete the pending operations and end the thread."""
        self.submit(GroupWork(self, None), lambda: None, is_async=False)
        self._closed = True
        self._wanted.set()
        if self._thread is not None and self._runner != threading.get_ident():
            self._thread.join()


def _execute(work: GroupWork, operation: Callable[[], None]) -> None:
    try:
        operation()
    except BaseException as error:
        work.finish(error)
        if not isinstance(error, Exception):  # KeyboardInterrupt
            raise
    else:
        work.finish()
