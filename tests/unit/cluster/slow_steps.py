"""Train with pauses that leave the processor to others.

`slow_steps.py SECONDS mpidl train ...` sleeps after each step.

`slow_steps.py until-signal FILE mpidl train ...` creates FILE after step 5 and waits there for the
signal to stop, so a short run cannot end before the signal. It does not pause if FILE exists, or in
task 0 of a job array.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from pathlib import Path
from typing import Any

from mpidl.cli.main import main
from mpidl.train.observers.metrics import MetricsObserver

step_finished = MetricsObserver.step_finished


def wait_for_signal(marker: Path) -> None:
    if not marker.exists() and os.environ.get("SLURM_ARRAY_TASK_ID") != "0":
        request = signal.getsignal(signal.SIGUSR1).__self__
        marker.touch()
        while not request.stop_requested:
            time.sleep(0.05)


def pause(self: MetricsObserver, record: Any) -> None:
    if sys.argv[1] != "until-signal":
        time.sleep(float(sys.argv[1]))
    elif record.step == 5:
        wait_for_signal(Path(sys.argv[2]))
    step_finished(self, record)


if __name__ == "__main__":
    MetricsObserver.step_finished = pause  # type: ignore[method-assign]
    sys.exit(main(sys.argv[sys.argv.index("mpidl") + 1 :]))
