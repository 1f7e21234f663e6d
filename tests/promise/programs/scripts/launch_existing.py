"""--resume, --overwrite and the script's own argument decide about existing checkpoints."""

from _common import report, write
from _processes import RESUME, launch

write("old.json", "2")
line = f"--checkpoints '*.json' {RESUME} train.py --out new.json"
report(
    resume=launch(f"--resume {line}"),
    overwrite=launch(f"--overwrite {line}"),
    chosen=launch(f"{line} --resume old.json"),
)
