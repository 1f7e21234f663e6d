"""`mpidl launch` observes a script without running any of its code."""

import json
import subprocess
from pathlib import Path

import pytest

from tests.jobs.helpers import LIMIT, environment, require

SCRIPT = Path(__file__).with_name("counting_script.py")


@pytest.mark.slow
def test_a_script_and_its_restart_make_the_calls_of_plain_python(tmp_path, warm_scripts):
    require("torch")
    launch = "mpidl", "launch", "--run-dir", "run", "--checkpoints", "launched/*.pt"
    commands = ("python", SCRIPT, "plain"), (*launch, SCRIPT, "launched")
    for _ in range(2):
        options = {"cwd": tmp_path, "env": environment(), "stdout": subprocess.PIPE}
        processes = [subprocess.Popen(command, **options) for command in commands]
        expected, actual = (json.loads(each.communicate(timeout=LIMIT)[0]) for each in processes)
        assert actual == expected and [each.returncode for each in processes] == [0, 0]
    assert json.loads((tmp_path / "run/fingerprints.json").read_text())["checkpoints"]
