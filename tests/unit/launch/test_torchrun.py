"""What users of torchrun expect: its options, one launcher per node, the terminal and signals."""

import os
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from mpidl.cli.main import main, parse
from mpidl.launch.settings import SHUTDOWN_SECONDS, ScriptLaunch
from tests.jobs.helpers import LIMIT, environment, require, wait_until

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@contextmanager
def launched(options, prefix=(), **streams):
    command = [*prefix, "mpidl", "launch", *options.split(), "train.py"]
    with subprocess.Popen(command, env=environment(), **streams) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.core
def test_variables_and_abbreviations_are_options(monkeypatch):
    monkeypatch.setenv("PET_NPROC_PER_NODE", "3")
    monkeypatch.setenv("PET_STANDALONE", "1")
    monkeypatch.setenv("PET_MODULE", "0")
    command = parse(["launch", "-t", "3", "train.py"])[1]
    assert (command.nproc_per_node, command.standalone, command.module) == (3, True, False)
    assert parse(["launch", "--nproc", "2", "train.py"])[1].nproc_per_node == 2
    assert parse(["check", "--rdzv_id", "7", "train.py"])[1].script.nproc_per_node == 3


@pytest.mark.core
@pytest.mark.parametrize(
    ("options", "address", "port"),
    [
        ("--rdzv-endpoint n1-ib:29400", "n1-ib", 29400),
        ("--rdzv-endpoint n1-ib:29400 --standalone", "", 0),
        ("--rdzv-endpoint n2:29400 --rdzv-backend c10d --local-addr n1-ib", "n1-ib", 0),
        ("--master-addr n1-ib --node-rank 0", "n1-ib", 0),
        ("--master-addr n2-ib --node-rank 1", "", 0),
    ],
)
def test_one_rank_per_node_uses_the_rendezvous_options(options, address, port):
    settings = start_as_rank(options)
    assert (settings.master_addr, settings.master_port) == (address, port)


@pytest.mark.ci
def test_a_command_on_path_with_logs_per_rank(tmp_path, monkeypatch, capfd):
    Path("bin").mkdir()
    Path("bin/fit").write_text(
        "#!/usr/bin/env python\nimport os, signal, sys\n"
        "assert signal.getsignal(signal.SIGUSR1) is signal.SIG_DFL\n"
        "signal.raise_signal(signal.SIGUSR1)\n"
        "assert os.environ['MASTER_PORT'] != '1' and os.environ['TORCHELASTIC_ERROR_FILE']\n"
        "print(os.environ['TORCHELASTIC_RUN_ID'], os.environ['RANK'])\n"
        "print('hidden', file=sys.stderr)\n"
    )
    Path("bin/fit").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")
    monkeypatch.setenv("MASTER_PORT", "1")
    options = "--standalone --nproc 2 --rdzv-id id --log-dir logs -t 1 -r 1:2"
    assert main(["launch", *options.split(), "--local-ranks-filter=1", "fit"]) == 0
    assert capfd.readouterr().out == "[default1]:id 1\n"
    (attempt,) = Path("logs").glob("id_*/attempt_0")
    logs = {str(path.relative_to(attempt)): path.read_text() for path in attempt.glob("*/*")}
    assert logs == {"0/stdout.log": "id 0\n", "1/stdout.log": "id 1\n", "1/stderr.log": "hidden\n"}


def test_another_language_needs_no_python(capfd):
    assert main(["launch", "sh"]) == 1
    assert main(["launch", "--no-python", "sh", "-c", "echo $WORLD_SIZE; exit 3"]) == 3
    assert capfd.readouterr().out == "1\n"


NODES = """
import os, time
line = "{RANK} {WORLD_SIZE} {GROUP_RANK} {LOCAL_RANK}".format(**os.environ)
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    assert os.environ["RANK"] != "3"
    time.sleep(600)
open(f"rank {line}", "w").close()
"""


@pytest.mark.parametrize("backend", ["static", "c10d"])
def test_launchers_of_two_nodes_restart_together(backend):
    require("torch")
    Path("train.py").write_text(NODES)
    with socket.create_server(("127.0.0.1", 0)) as server:
        options = f"--rdzv-backend {backend} --rdzv-endpoint 127.0.0.1:{server.getsockname()[1]}"
    options += " --nnodes 2 --nproc-per-node 2 --max-restarts 1 --node-rank"
    with launched(f"{options} 0") as first, launched(f"{options} 1") as second:
        assert (first.wait(LIMIT), second.wait(LIMIT)) == (0, 0)
    expected = [f"rank {rank} 4 {rank // 2} {rank % 2}" for rank in range(4)]
    assert sorted(map(str, Path().glob("rank *"))) == expected


def test_a_breakpoint_on_rank_1_has_the_launchers_streams():
    code = "from mpi4py import MPI\nif MPI.COMM_WORLD.rank: breakpoint()\nMPI.COMM_WORLD.barrier()"
    Path("train.py").write_text(code)
    with launched("--nproc 2", stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        text = b""
        while not text.endswith(b"(Pdb) "):
            text += os.read(process.stdout.fileno(), 4096)
            assert process.poll() is None
        assert process.communicate(b"6 * 7\nc\n", LIMIT)[0].startswith(b"42")
        assert process.returncode == 0


STUBBORN = """
import os, signal, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
os.fork()
open(f"ready-{os.getpid()}", "w").close()
time.sleep(600)
"""


@pytest.mark.parametrize(("number", "status"), [(9, -9), (15, 143), (2, 130)])
def test_no_process_outlives_the_launcher(number, status):
    Path("train.py").write_text(STUBBORN)
    options = "--nproc 2 --shutdown-timeout 0.2 --max-restarts 1"
    with launched(options, ["nohup"], stdout=subprocess.PIPE) as process:
        wait_until(lambda: len(list(Path().glob("ready-*"))) == 4, process.poll)
        process.send_signal(signal.SIGHUP)
        process.send_signal(number)
        process.communicate(timeout=LIMIT)  # until no process has the pipe
        assert process.returncode == status and len(list(Path().glob("ready-*"))) == 4


def test_a_thread_does_not_keep_a_failed_rank_alive():
    Path("train.py").write_text("import threading\nthreading.Timer(600, int).start()\n1 / 0")
    assert main(["launch", "--hang-timeout=1", "train.py"]) == 1


WORKERS = """
import multiprocessing, os, torch
if __name__ == "__main__":
    loader = torch.utils.data.DataLoader(range(99), num_workers=1, multiprocessing_context="{}")
    batches = iter(loader)
    next(batches)
    for number in 15, 2, 10:
        os.kill(multiprocessing.active_children()[0].pid, number)
    assert [next(batches) for _ in range(9)][-1] == 9 and loader.worker_init_fn is None
"""


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_workers_survive_stop_signals_and_end_with_their_rank(method, capfd):
    require("torch")
    Path("train.py").write_text(WORKERS.format(method))
    assert main(["launch", "train.py"]) == 0
    assert "Traceback" not in capfd.readouterr().err


WRITES = """
import os, sys, time
assert not os.path.exists("out")
if not sys.argv[1:]:
    open("ready", "w").close()
    time.sleep(600)
"""


def test_two_jobs_never_write_the_same_checkpoints(capfd):
    Path("train.py").write_text(WRITES)
    second = ["launch", "--checkpoints=./out/a/*.pt", "train.py", "--short"]
    with launched("--checkpoints=out/a/*.pt", stdout=subprocess.PIPE) as process:
        wait_until(Path("ready").exists, process.poll)
        assert main(second) == 1 and "locked" in capfd.readouterr().err
        assert main(["launch", "--checkpoints=out/b/*.pt", "train.py", "--short"]) == 0
        process.kill()
        process.communicate(timeout=LIMIT)
    assert main(second) == 0
    assert not list(Path("mpidl-runs").glob(".*"))


KILLED = r"""
import os, sys
sys.modules["mpidl.launch.process.logs"]._Tee.copy = lambda self: None  # the thread comes too late
os.write(1, b" 5%\nend\n")
os.kill(os.getpid(), 9)
"""


def test_tee_prints_the_last_lines_of_a_killed_rank():
    Path("train.py").write_text(KILLED)
    with launched("--tee 3", stdout=subprocess.PIPE) as process:
        assert process.communicate(timeout=LIMIT)[0] == b"[default0]: 5%\n[default0]:end\n"


def test_an_unwritable_log_directory_is_named(capfd):
    Path("train.py").touch()
    assert main(["launch", "--log-dir=train.py/logs", "train.py"]) == 1
    assert "--log-dir" in capfd.readouterr().err


@pytest.mark.ci
def test_a_background_command_outlives_a_successful_script():
    os.mkfifo("go")
    Path("train.py").write_text("import os\nos.system('(cat go; touch done) &')")
    assert main(["launch", "--node_rank=", "train.py"]) == 0
    wait_until(lambda: os.close(os.open("go", os.O_RDWR)) or Path("done").exists())


SLOW_HANDLER = """
import os, signal, sys, time
signal.signal(signal.SIGTERM, {})
os.kill(os.getppid(), signal.SIGTERM)
time.sleep(600)
"""


@pytest.mark.parametrize(
    ("handler", "status"), [("lambda *_: sys.exit(time.sleep(0.5))", 0), ("signal.SIG_IGN", 143)]
)
def test_only_a_handler_gets_more_than_the_default_timeout(handler, status, monkeypatch):
    monkeypatch.setattr("mpidl.launch.supervisor.local.SHUTDOWN_SECONDS", 0)
    Path("train.py").write_text(SLOW_HANDLER.format(handler))
    assert main(["launch", "train.py"]) == status
    explicit = parse(["launch", "--shutdown-timeout=30", "train.py"])[1]
    assert explicit.shutdown_timeout is not SHUTDOWN_SECONDS


def test_the_master_port_applies_beside_an_endpoint_if_it_is_free(capfd):
    Path("train.py").write_text("import os\nprint(os.environ['MASTER_PORT'])")
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        line = f"launch --rdzv-backend c10d --rdzv-endpoint localhost --master-port {port} train.py"
        assert main(line.split()) == 0 and int(capfd.readouterr().out) != port
    assert main(line.split()) == 0 and int(capfd.readouterr().out) == port


def start_as_rank(options):
    Path("train.py").touch()
    with pytest.MonkeyPatch.context() as patch, pytest.raises(SystemExit) as started:
        patch.setenv("OMPI_COMM_WORLD_SIZE", "2")
        patch.setenv("OMPI_COMM_WORLD_RANK", "0")
        patch.setattr(signal, "signal", lambda *_: None)
        patch.setattr(os, "execv", lambda _, command: sys.exit(command[-1]))
        parse(["launch", "--nnodes=2", *options.split(), "train.py"])[1].run()
    return ScriptLaunch.decode(started.value.code)


@pytest.mark.parametrize("option", ["", "--json"])
def test_a_rank_warns_that_it_prints_no_json(option, capsys):
    start_as_rank(option)
    assert ("--json has no effect" in capsys.readouterr().err) == bool(option)
