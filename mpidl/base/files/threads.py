"""A thread for file I/O that a process can do without."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


class OptionalThread(ThreadPoolExecutor):
    """Runs calls in order in one thread, or at once if the process may start no further thread.

    Attributes:
        is_foreground: Whether `submit` runs the calls itself.
    """

    def __init__(self, name: str, initializer: Callable[[], object] | None = None) -> None:
        super().__init__(1, name, initializer)
        self.is_foreground = False

    def submit(self, function: Callable[P, T], /, *args: P.args, **options: P.kwargs) -> Future[T]:
        """Start a call, and return its future."""
        call = partial(function, *args, **options)
        if not self.is_foreground:
            try:
                return super().submit(call)
            except RuntimeError:
                self.is_foreground = True
                self.shutdown(cancel_futures=True)  # the call is still in the queue
        done: Future[T] = Future()
        try:
            done.set_result(call())
        except Exception as error:
            done.set_exception(error)
        return done
