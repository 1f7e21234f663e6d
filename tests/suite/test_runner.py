"""A batch runs its tests, and scripts/test.sh reports what failed or did not run."""

import json
import os
import subprocess

import pytest

from tests.paths import ROOT
from tests.support.mock_commands import executable

pytest_plugins = ["pytester"]

OPTIONS = "--disable-plugin-autoload", "-p", "tests.suite.plugin", "-W", "ignore"
SUITE = """
from pytest import mark

def test_other(): pass

def test_new(): pass

@mark.parametrize("name", "abc")
def test_matrix(name): pass

@mark.mpi
def test_default(): pass

@mark.mpi
@mark.ranks(1, 3)
def test_odd(): pass
"""


@pytest.fixture
def collect(pytester, monkeypatch):
    pytester.makepyfile(test_suite=SUITE, test_unselected="raise ImportError")

    def run(ranks, rows):
        monkeypatch.setattr("tests.suite.plugin.launcher.size", lambda: ranks)
        rows = {f"test_suite.py::test_{name}": selected for name, selected in rows.items()}
        batch = pytester.makefile(".json", json.dumps({"rows": rows}))
        recorder = pytester.inline_run(*OPTIONS, "--collect-only", f"--batch={batch}")
        if recorder.ret != pytest.ExitCode.OK:
            return recorder.ret
        items = recorder.getcall("pytest_collection_finish").session.items
        return {item.name.removeprefix("test_") for item in items}

    return run


@pytest.mark.parametrize(("ranks", "on_ranks"), [(1, {"odd"}), (2, {"default"}), (4, set())])
def test_a_batch_runs_its_rows_and_the_unrecorded_tests(collect, ranks, on_ranks):
    rows = {"other": False, "matrix": True, "matrix[b]": False}
    assert collect(ranks, rows) == {"new", "matrix[a]", "matrix[c]", *on_ranks}
    rows |= {"matrix": False, "matrix[b]": True}
    assert collect(ranks, rows) == {"new", "matrix[b]", *on_ranks}


def test_a_row_without_a_case_fails_nothing(collect, monkeypatch):
    monkeypatch.setenv("CI", "true")
    assert "matrix[a]" in collect(1, {"matrix[gone]": True})


MOCK_PYTHON = """#!/bin/sh
case "$*" in
*tests.suite*) touch "$4/setups" "$4/1-unit.json" "$4/2-jobs.json" ;;
*pytest*2-jobs*) echo "the second batch ran"; exit $STATUS ;;
*pytest*) printf "the first batch ran\\nSKIPPED [2] a.py:1: $SKIP\\nSKIPPED [3] b.py: $SKIP\\n" ;;
*torch*) exit $NO_TORCH ;;
esac
"""


@pytest.fixture
def run_script(tmp_path):
    """Return a function that runs a copy of scripts/test.sh, with a mock of Python."""
    (tmp_path / "scripts").mkdir()
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests/skips.txt").write_text(": no IPv6$\n")
    script = (ROOT / "scripts/test.sh").read_text()
    for name, text in {"python": MOCK_PYTHON, "g++": "#!/bin/sh\n", "test.sh": script}.items():
        executable(tmp_path / "scripts" / name, text)
    defaults = {"CI": "", "NO_TORCH": "0", "STATUS": "0", "SKIP": "no IPv6", "MPI_ENV": "A=1"}

    def run(*arguments, **variables):
        env = os.environ | defaults | variables
        env["PATH"] = f"{tmp_path}/scripts:{env['PATH']}"
        command = [tmp_path / "scripts/test.sh", *arguments]
        return subprocess.run(command, env=env, capture_output=True, text=True, check=False)

    return run


@pytest.mark.parametrize(
    ("variables", "status", "line"),
    [
        ({"CI": "true"}, 0, "passed  2-jobs"),
        ({"STATUS": "1"}, 1, "FAILED  2-jobs"),
        ({"NO_TORCH": "1"}, 0, "all  tests with PyTorch"),
        ({"CI": "true", "NO_TORCH": "1"}, 1, "FAILED  tests with PyTorch"),
        ({"SKIP": "unlisted"}, 0, "5  unlisted"),
        ({"CI": "true", "SKIP": "unlisted"}, 1, "FAILED  b.py: unlisted"),
    ],
)
def test_the_summary_and_exit_status(run_script, variables, status, line):
    done = run_script("core", **variables)
    assert done.returncode == status, done.stdout + done.stderr
    assert line in done.stdout


def test_a_run_continues_with_the_unfinished_batches_until_a_file_changes(run_script, tmp_path):
    def resume(status):
        done = run_script("--resume", "full", STATUS=status)
        assert done.returncode == int(status), done.stdout + done.stderr
        return [name for name in ("first", "second") if f"{name} batch" in done.stdout]

    assert resume("1") == ["first", "second"]
    assert resume("1") == ["second"]
    (tmp_path / "tests/test_new.py").touch()
    assert resume("1") == ["first", "second"]
    assert resume("0") == ["second"]
    assert resume("0") == ["first", "second"]
