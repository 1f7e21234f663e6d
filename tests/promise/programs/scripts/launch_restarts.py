"""A failed script restarts from its newest checkpoint, as often as --max-restarts allows."""

from _common import report
from _processes import RESUME, launch

report(
    numbered=launch(
        f"--max-restarts 1 --checkpoints 'a/*' {RESUME} train.py --out a/{{}} --fail 2"
    ),
    exhausted=launch("--max-restarts 1 train.py --fail 1 --status 3"),
)
