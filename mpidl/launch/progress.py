"""`python -m mpidl.launch.progress RUN` prints a text that changes with each new checkpoint.

The batch scripts that release 0.5.0 has written compare this text before and after an attempt.
"""

import sys
from pathlib import Path

from mpidl.launch.checkpoints import CheckpointTracker

if __name__ == "__main__":
    tracker = CheckpointTracker(Path(sys.argv[1]))
    tracker.catch_up()
    print(tracker.latest.progress)
