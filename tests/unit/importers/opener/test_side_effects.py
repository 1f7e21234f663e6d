"""A function may change the directory, be slow or be interrupted without harming the command."""

import queue
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.data.storage import stalls
from mpidl.errors import STOPPED
from tests.support.commands import configure
from tests.support.data.opened import read_all

RESULT = "{'x': np.loadtxt('cells.txt')[:, None], 'y': np.loadtxt('cells.txt')}"


def prepare(body, head=""):
    for number, name in enumerate("ab"):
        Path(name).mkdir(exist_ok=True)
        np.savetxt(f"{name}/cells.txt", np.arange(20) + 20 * number + 0.5)
    Path("readers.py").write_text(f"import os, numpy as np\n{head}\ndef read(path):\n    {body}\n")
    return "shard a b --open readers.py:read --label y --out data"


@pytest.mark.parametrize(
    ("body", "head"),
    [
        (f"os.chdir(path); return {RESULT}", ""),
        (
            f"os.chdir(path); yield {{k: v[:0] for k, v in {RESULT}.items()}}; yield {RESULT}",
            "",
        ),
        (f"assert os.path.exists('cells.txt'); os.chdir(path); return {RESULT}", "os.chdir('a')"),
    ],
)
def test_the_working_directory_is_restored(shell, tmp_path, body, head):
    shell(prepare(body, head))
    assert Path.cwd() == tmp_path
    np.testing.assert_array_equal(np.sort(read_all("data")["y"]), np.arange(40) + 0.5)


def test_inputs_may_be_relative_to_the_folder_that_the_file_enters(shell):
    command = prepare("return {'x': np.loadtxt(path), 'y': np.loadtxt(path)}", "os.chdir('b')")
    shell(command.replace(" a b ", " cells.txt "))
    np.testing.assert_array_equal(np.sort(read_all("data")["y"]), np.arange(20) + 20.5)


def test_a_slow_function_is_reported(shell, monkeypatch):
    monkeypatch.setenv("MPIDL_WATCHDOG", "0.05")
    warnings = queue.SimpleQueue()
    monkeypatch.setattr(stalls.logger, "warning", warnings.put)
    monkeypatch.setattr(stalls, "test_warnings", warnings, raising=False)
    wait = "assert f'readers.py:read for {path} ' in stalls.test_warnings.get(timeout=60)"
    body = f"result = {{'x': [1.5], 'y': [1.5]}}; {wait}; return result"
    shell(prepare(body, "from mpidl.data.storage import stalls").replace(" a b ", " a "))
    assert len(read_all("data")["y"]) == 1


def run(command):
    words = [sys.executable, "-m", "mpidl", *command.split()]
    return subprocess.run(words, capture_output=True, timeout=100, check=False).returncode


@pytest.mark.ci
@pytest.mark.parametrize("name", ["SIGTERM", "SIGUSR1", "SIGINT"])
def test_a_signal_removes_the_spool(shell, name):
    number = getattr(signal, name)
    head = "import signal; signal.signal(2, signal.default_int_handler)"
    body = f"path.name == 'b' and signal.raise_signal({number}); os.chdir(path); return {RESULT}"
    assert run(prepare(body, head)) in (-number, 128 + number)
    assert not list(Path().glob("*data*"))


@pytest.mark.ci
def test_ending_a_forked_worker_keeps_the_spool(shell):
    head = "import multiprocessing, signal"
    body = (
        "child = multiprocessing.get_context('fork').Process(target=signal.pause); child.start(); "
        f"child.terminate(); child.join(); os.chdir(path); return {RESULT}"
    )
    assert run(prepare(body, head)) == 0 and len(read_all("data")["y"]) == 40


def test_a_prediction_stops_before_the_next_file(shell):
    body = f"path.name == 'c' and signal.raise_signal(15); os.chdir(path); return {RESULT}"
    shell(prepare(body, "import signal"))
    shell(f"train {configure(Path.cwd())}")
    Path("a").rename("c")
    Path("empty").mkdir()  # the function would fail for it
    assert main(["predict", "run", "c", "empty", "--out", "p.csv"]) == STOPPED
    assert not list(Path().glob("*.partial"))
