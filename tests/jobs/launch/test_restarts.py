"""Real restarts under `mpidl launch`: their verification, and kills during background commits."""

import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from mpidl.cli.main import main

pytestmark = [
    pytest.mark.usefixtures("warm_scripts"),
    pytest.mark.skipif(not find_spec("torch"), reason="torch is not installed"),
    pytest.mark.slow,
]
PROGRAMS = Path(__file__).parents[1] / "check" / "programs"
CRASH = """
import itertools, os, runpy, sys
from torch.optim.optimizer import register_optimizer_step_post_hook

def crash(*_, steps=itertools.count(1)):
    if next(steps) == 7 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        os.kill(os.getpid(), 9)

register_optimizer_step_post_hook(crash)
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
"""
# Each child commits all the time until it is killed. The next one checks what it restores.
KILLS = """
import os, random, threading, torch
from mpidl.torch import State

for attempt in range(20):
    if os.fork():
        assert os.waitstatus_to_exitcode(os.wait()[1]) == -9
        continue
    torch.set_num_threads(1)
    state = State("saved", keep=1, values=torch.zeros(1 << 20))
    for count, step in enumerate(state.loop(range(10**6), every_steps=1)):
        assert step >= attempt and bool((state.values == step).all())
        state.values += 1
        if count == 2:
            threading.Timer(random.Random(attempt).random() / 5, os.kill, (os.getpid(), 9)).start()
"""


def run_python(folder, *words, fails=False):
    done = subprocess.run([sys.executable, *words], cwd=folder, capture_output=True, text=True)
    assert bool(done.returncode) == fails, done.stderr
    return done.stderr


@pytest.mark.parametrize(
    ("ranks", "program", "fault", "term"),
    [
        pytest.param("1", "planted.py", "optimizer", "optimizer NOT", id="optimizer"),
        pytest.param("2", "fsdp2.py", "", "rate match", id="fsdp2"),
        pytest.param("2", "zero_scaled.py", "", "rate match", id="zero"),
    ],
)
def test_result_is_in_the_log_in_why_and_in_the_report(
    tmp_path, capfd, ranks, program, fault, term
):
    (tmp_path / "crash.py").write_text(CRASH)
    run = tmp_path / "run"
    options = "--nproc-per-node", ranks, "--max-restarts", "1", "--run-dir", run
    log = run_python(
        tmp_path,
        "-m",
        "mpidl",
        "launch",
        *options,
        "crash.py",
        PROGRAMS / program,
        fault,
        fails=bool(fault),
    )
    assert log.count("warning: resumed at" if fault else "resumed at") == 1
    assert term in log and ("NOT" in log) == bool(fault)
    assert ("MPIDL_ACCEPT_RESTART" in log) == bool(fault)
    assert main(["why", str(run)]) == 0 and term in capfd.readouterr().out
    assert main(["report", str(run)]) == 0 and term in (run / "report.html").read_text()


def test_kill_at_any_moment_leaves_a_checkpoint_that_opens(tmp_path):
    assert "passing over" not in run_python(tmp_path, "-c", KILLS)
