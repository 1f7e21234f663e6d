"""`State` and the callbacks under torchrun, where MPI does not connect the ranks."""

import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

pytestmark = pytest.mark.skipif(not find_spec("torch"), reason="torch is not installed")
HERE = Path(__file__).parent


def count_equal_ranks(folder, *command):
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    variables = os.environ | {"ACCELERATE_USE_CPU": "1"}
    done = subprocess.run(
        [*torchrun, *command], cwd=folder, env=variables, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.count("all-equal")


@pytest.mark.slow
def test_state_resumes_under_torchrun(tmp_path):
    assert count_equal_ranks(tmp_path, HERE / "state_script.py") == 2
    assert (tmp_path / "left/step-00000002.h5").is_file()


@pytest.mark.slow
@pytest.mark.peer
@pytest.mark.timeout(900)
@pytest.mark.skipif(not find_spec("lightning"), reason="run make setup-peers")
def test_callbacks_resume_under_torchrun(tmp_path):
    program = HERE.parent / "manual" / "trainers_program.py"
    assert count_equal_ranks(tmp_path, program, "lightning", "transformers") == 2
