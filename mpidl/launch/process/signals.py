"""Keeps the signals that announce the end of an allocation from killing a script."""

from __future__ import annotations

import os
import signal
import time

from mpidl.comm.fault.recorder import Recorder
from mpidl.comm.signals import replace_default_warning, set_native_handler
from mpidl.launch.supervisor.notes import JobNotes

ANSWER_SECONDS = 6.0  # in which the supervisor confirms that a SIGTERM announces a preemption


def ignore_warning() -> None:
    """Ignore SIGUSR1, here and in subprocesses, while `signal.getsignal` returns SIG_DFL.

    Libraries such as Lightning install their handler only if they find the default.
    """
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    signal.signal(signal.SIGUSR1, signal.SIG_DFL)
    replace_default_warning()
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGUSR1])


class PreemptionWatch:
    """Reports SIGTERM to the supervisor, to which SLURM does not announce a preemption.

    If the script has no handler, the signal takes effect only if the job is not being preempted.
    Otherwise the script gets SIGUSR1 and the grace time, as before a time limit.
    """

    def __init__(self, recorder: Recorder, notes: JobNotes) -> None:
        self._recorder = recorder
        self._notes = notes
        self._received: float | None = None
        self._is_confirmed = False
        recorder.stacks.defer_sigterm()

    def poll(self) -> None:
        """Act on a SIGTERM. The monitor thread calls this method regularly."""
        is_deferred = self._recorder.stacks.has_deferred_sigterm
        if self._received is None:
            if is_deferred or signal.SIGTERM in self._recorder.signals():
                self._received = time.monotonic()
                if not self._recorder.rank:
                    self._notes.write("sigterm")
        elif is_deferred and not self._is_confirmed:
            self._is_confirmed = self._notes.read("limit") is not None
            if self._is_confirmed and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
                set_native_handler(signal.SIGTERM, signal.SIG_DFL)  # the next one ends the job
            elif not self._is_confirmed and time.monotonic() > self._received + ANSWER_SECONDS:
                set_native_handler(signal.SIGTERM, signal.SIG_DFL)
                os.kill(os.getpid(), signal.SIGTERM)
