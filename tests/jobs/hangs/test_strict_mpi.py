"""mpidl's own messages need nothing that the MPI standard leaves open; see strict_mpi.c."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from mpidl.sync import STRATEGIES
from tests.jobs.hangs.programs import CALLS, HEAD, SETUP
from tests.jobs.helpers import finish, start
from tests.paths import ROOT


@pytest.fixture(scope="module")
def checker(tmp_path_factory):
    library = Path(sys.prefix, "lib/libmpi.so.40")
    if not (shutil.which("cc") and library.exists()):
        pytest.skip("needs a C compiler and the wheel of Open MPI")
    built = tmp_path_factory.mktemp("strict") / "strict.so"
    source = Path(__file__).with_name("strict_mpi.c")
    options = "-O1", "-shared", "-fPIC", f"-I{sys.prefix}/include", f"-Wl,-rpath,{library.parent}"
    subprocess.run(["cc", *options, source, library, "-o", built], check=True)
    return built


@pytest.fixture
def run(checker, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return lambda *command: finish(start(3, "env", f"LD_PRELOAD={checker}", *command))


def assert_clean(ended):
    summaries = re.findall(r"strict: rank \d: .*? (\d+) errors; .*? (\d+) requests", ended.err)
    assert ended.status == 0 and summaries == [("0", "0")] * 3, ended.err


@pytest.mark.slow
def test_the_checker_finds_different_collectives(run):
    code = "from mpi4py.MPI import COMM_WORLD as c\nc.Bcast(bytearray(1), root=c.rank)"
    assert "different collectives" in run("python", "-c", code).err


def test_the_program_of_the_readme(run):
    code = re.search(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.S)[1]
    assert_clean(run("python", "-c", code))


@pytest.mark.slow
def test_the_writer_and_the_other_calls_of_the_core(run, tmp_path):
    calls = [call.replace("COMM", "world") for call in CALLS]
    opening = "with data.ShardWriter('more') as writer:", "writer.append(x=small)"
    (tmp_path / "program.py").write_text(HEAD + SETUP + "\n    ".join([*opening, *calls]))
    assert_clean(run("python", "program.py"))


def test_the_watchdog_leaves_no_message_pending(run):
    code = """
import mpidl
from mpidl.comm.hangs import watchdog
watchdog._tick = 200
mpidl.init()
watchdog._watchdogs[0]._send(None, 0, watchdog.PROGRESS)
"""
    assert_clean(run("python", "-c", code))


@pytest.mark.ci("allreduce")
@pytest.mark.slow
@pytest.mark.parametrize("strategy", list(STRATEGIES))
def test_training_and_prediction(strategy, run, run_folder):
    settings = "--set", f"sync.strategy={strategy}", "--set", "train.epochs=1"
    assert_clean(run("mpidl", "train", "run.toml", *settings))
    if strategy == "allreduce":
        assert_clean(run("mpidl", "predict", "run", "test", "--out", "predictions.h5"))
