"""docs/guide/script.md and docs/reference/scripts.md: a script under launch, check and submit."""

from importlib.util import find_spec

import pytest

from tests.jobs.helpers import has_line
from tests.jobs.manual.pages import checks, shows

START = "docs/guide/script.md"
PAGE = "docs/reference/scripts.md"
# Is killed after its first checkpoint
CRASHES = """
import os, sys
if "--resume" in sys.argv:
    print("resumed:", *sys.argv[1:])
elif os.environ["RANK"] == "0":
    open("out/1.pt", "w").write("weights")
    os.kill(os.getpid(), 9)
"""


@pytest.mark.slow
@shows(START, "passed")
@pytest.mark.skipif(not find_spec("torch"), reason="torch is not installed")
@checks(START, script="def train_epoch", launch="mpidl launch", state="State(")
@checks(START, check="mpidl check", losses="epoch 7:")
def test_first_script(terminal, slurm, script, launch, state, check, losses):
    terminal.save("train.py", script)
    terminal.assert_shown(losses, 2 * terminal.run(launch))  # either rank may print first
    assert (terminal.folder / "runs/first/report.html").is_file()

    terminal.save("train.py", *script.text.splitlines()[:-2], state)
    output = terminal.run(check)
    assert has_line(output, "signal", "passed") and has_line(output, "kill", "passed")
    assert not (terminal.folder / "checkpoints").exists()
    terminal.run("mpidl submit train.py --nodes 2")
    assert "epoch 7:" in slurm.wait(slurm.jobs[0])
    assert list((terminal.folder / "checkpoints").glob("*.h5"))


@pytest.mark.slow
@checks(PAGE, commands="mpidl top", metrics="log_metrics")
def test_launch_and_inspect(terminal, commands, metrics):
    terminal.save("train.py", metrics)
    assert "validation loss 0.35" in terminal.run(commands)
    assert "accuracy" in (terminal.folder / "runs/mine/report.html").read_text()


@pytest.mark.slow
@checks(START, command="--hang-timeout 1800 --")
def test_submit_with_checkpoints(terminal, slurm, command):
    terminal.save("train.py", CRASHES)
    terminal.run("mkdir out")
    terminal.run(command)
    (job,) = slurm.jobs
    assert f"--epochs 2 --resume {terminal.folder}/out/1.pt" in slurm.wait(job)
