"""Run a script or module with the emulated device: `MODE script.py ...` or `MODE -m NAME ...`."""

import runpy
import sys
from pathlib import Path

from tests.gpu import mock_torch

mock_torch.install(sys.argv[1])
if sys.argv[2] == "-m":
    sys.argv = sys.argv[3:]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
else:
    sys.argv = sys.argv[2:]
    sys.path.insert(0, str(Path(sys.argv[0]).resolve().parent))
    runpy.run_path(sys.argv[0], run_name="__main__")
