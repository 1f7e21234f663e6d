"""More epochs continue a finished run, in a fixed folder and in a folder for each run."""

from _common import report
from _processes import RESUME, launch

fixed = f"--checkpoints out/last.json {RESUME} train.py"
wildcard = f"--checkpoints 'logs/*/*.json' {RESUME} train.py --out logs/a/{{}}.json"
report(
    fixed=[launch(f"--run-dir run{epochs} {fixed} --epochs {epochs}") for epochs in (1, 3)],
    wildcard=[launch(f"{wildcard} --epochs {epochs}") for epochs in (1, 3, 3)],
)
