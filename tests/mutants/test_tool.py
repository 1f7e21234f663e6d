"""The tool gives each mutant of a small module the verdict that its tests imply."""

import os
import re
import subprocess
import sys

import pytest

from tests.mutants.planted import FAULTS, patch_source
from tests.mutants.targets import TARGETS
from tests.paths import ROOT

MODULE = """
import os

def limit(x):
    if x is None:
        os._exit(3)
    if x > 9:
        return 9
    return x
"""
TESTS = """
import pytest
from limits import limit

@pytest.mark.core
def test_in_the_core():
    assert (limit(3), limit(20)) == (3, 9)

def test_elsewhere():
    assert limit(10) == 9
"""


@pytest.mark.timeout(300)
def test_verdicts(tmp_path):
    def run(module):
        (tmp_path / "limits.py").write_text(module)
        command = [sys.executable, "-m", "tests.mutants", "limits.py", "--tests", "test_limits.py"]
        variables = os.environ | {"PYTHONPATH": str(ROOT)}
        return subprocess.run(
            command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False
        )

    (tmp_path / "test_limits.py").write_text(TESTS)
    printed = run(MODULE).stdout
    assert "| limits.py | 1 | 1 | 2 | 2 |" in printed and "survived: line 7  9 -> 10" in printed
    assert (tmp_path / "limits.py").read_text() == MODULE
    broken = run("limit = abs")
    assert broken.returncode and "test_in_the_core" in broken.stderr + broken.stdout


def test_the_targets_exist_and_the_planted_faults_apply():
    paths = [path for modules, tests in TARGETS for path in (*modules, *tests)]
    for fault in FAULTS.values():
        compile(patch_source(fault), fault["file"], "exec")
        paths += fault["tests"]
    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_each_function_of_the_tour_has_a_fault_for_its_test():
    page = (ROOT / "docs/architecture.md").read_text()
    rows = re.findall(r"(?m)^\|.*\| `(mpidl/\S+)`.*\| `(tests/[^`]+)`.*\|$", page.split("\n## ")[1])
    planted = {(fault["file"], test) for fault in FAULTS.values() for test in fault["tests"]}
    assert len(rows) > 10 and set(rows) <= planted
