"""`CommunicationThread.drain` returns or raises; it never waits for a job that will not run."""

from __future__ import annotations

from contextlib import closing

import pytest

from mpidl.comm.transport import CommunicationThread
from tests.support.threads import TIMEOUT, in_thread


def test_a_failed_thread_setup_is_raised_by_every_drain():
    def select_gpu():
        raise RuntimeError("no device")

    finished = []
    with closing(CommunicationThread(select_gpu)) as thread:
        for _ in range(2):
            thread.submit(lambda: finished.append(True))
            with pytest.raises(RuntimeError, match="no device"):
                in_thread(thread.drain).result(TIMEOUT / 2)
    assert finished == []


def test_drain_can_be_repeated_after_an_interrupt(monkeypatch):
    with closing(CommunicationThread()) as thread:
        acquire, calls, finished = thread._done.acquire, [], []

        def interrupt_second_wait():
            calls.append(True)
            if len(calls) == 2:
                raise KeyboardInterrupt
            acquire()

        monkeypatch.setattr(thread._done, "acquire", interrupt_second_wait)
        for number in range(3):
            thread.submit(lambda number=number: finished.append(number))
        with pytest.raises(KeyboardInterrupt):
            thread.drain()
        in_thread(thread.drain).result(TIMEOUT / 2)
    assert finished == [0, 1, 2]
