"""A script that has stopped with status 75 continues in its run directory."""

from _common import report
from _processes import RESUME, launch

line = f"--run-dir run --checkpoints 'out/*' {RESUME} train.py --fail 2 --status 75"
report(first=launch(f"--max-restarts 2 {line}"), second=launch(line))
