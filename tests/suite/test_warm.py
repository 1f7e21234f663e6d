"""A script cannot tell a warm start from a cold one, and ends with its stub."""

import signal
import subprocess
import sys

import pytest

from tests.jobs.helpers import environment, finish, start
from tests.jobs.pool import WARM_SCRIPTS
from tests.suite.warm.control import find_servers
from tests.suite.warm.stub import SERVERS

HEAD = "import os, sys, time\nprint(hasattr(sys, 'is_warm_fork'), flush=True)\n"
OBSERVER = """
import tempfile
from mpidl.base.patches.imports import after_import
for name in "torch", "torch.optim.optimizer":
    after_import(name, lambda module: print(module.__name__))
print("torch" in sys.modules, input(), sys.argv, sys.path[:3], __file__, __name__)
print(os.getcwd(), os.getppid(), os.umask(0), tempfile.gettempdir(), sorted(os.environ))
os.environ["OMP_NUM_THREADS"] = "1"
import torch
print(torch.get_num_threads(), torch.distributed.Backend.MPIDL)
sys.exit(7)
"""


@pytest.fixture
def warm(pytestconfig):
    if not (servers := find_servers(pytestconfig)):
        pytest.skip("warm starts are off, or PyTorch is not installed")
    return {WARM_SCRIPTS: servers[SERVERS]}


def start_script(folder, source, variables):
    (folder / "script.py").write_text(HEAD + source)
    env = environment(TMPDIR=str(folder), **variables)
    options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "umask": 0o27}
    return subprocess.Popen([sys.executable, "script.py", "a"], cwd=folder, env=env, **options)


def test_a_fork_observes_what_a_new_process_does(tmp_path, warm):
    outputs = {}
    for variables in (warm, {WARM_SCRIPTS: str(tmp_path)}):  # no server listens there
        process = start_script(tmp_path, OBSERVER, variables)
        is_fork, *lines = process.communicate("typed\n")[0].splitlines()
        assert process.returncode == 7
        outputs[is_fork] = sorted(lines)
    assert outputs["True"] == outputs["False"]


@pytest.mark.parametrize("name", ["PYTHONHASHSEED", "MKL_NUM_THREADS", "PYTHONOPTIMIZE"])
def test_a_setting_that_a_fork_cannot_adopt_gives_a_cold_start(tmp_path, warm, name):
    assert start_script(tmp_path, "", warm | {name: "5"}).communicate()[0] == "False\n"


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_a_signal_to_the_stub_ends_the_fork(tmp_path, warm, number):
    process = start_script(tmp_path, "time.sleep(300); print('alive')", warm)
    assert process.stdout.readline() == "True\n"
    process.send_signal(number)
    assert process.communicate()[0] == "" and process.returncode == -number


def test_ranks_share_no_random_numbers_and_neighbors_no_hash_seed(tmp_path, warm):
    (tmp_path / "script.py").write_text(
        "import os, random, sys, numpy, torch\n"
        "draws = hash('a'), random.random(), numpy.random.rand(), torch.initial_seed()\n"
        "os.write(1, b'%r %r %r %r %r\\n' % (sys.is_warm_fork, *draws))"
    )
    job = finish(start(3, "python", str(tmp_path / "script.py"), PYTHONHASHSEED="", **warm))
    columns = zip(*map(str.split, job.out.splitlines()), strict=True)
    assert [len(set(column)) for column in columns] == [1, 2, 3, 3, 3], job.err
