"""The thread level, a SIGHUP handler and the site's network count, or a note names them."""

import subprocess
import sys

import pytest

from mpidl.comm import losses
from mpidl.comm.nodes import tcp
from tests.jobs.helpers import environment
from tests.support.thread_ranks import on_ranks

HAS_THREADS = "import mpidl; print(mpidl.init().threads_allowed)"


def run(*command, **variables):
    done = subprocess.run(
        ["timeout", "100", *command],
        env=environment(**variables),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done


@pytest.mark.ci("mpi4py")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("start", "variables", "has_threads", "term"),
    [
        ("", {}, True, ""),
        ("", {"MPI4PY_RC_THREAD_LEVEL": "funneled"}, True, "MPI4PY_RC_THREAD_LEVEL"),
        ("import mpi4py; mpi4py.rc.threads = False", {}, True, "mpi4py.rc.threads"),
        ("", {"MPIDL_THREAD_LEVEL": "serialized"}, False, "watchdog"),
        ("from mpi4py import MPI", {"MPIDL_THREAD_LEVEL": "funneled"}, True, "no effect"),
        ("from mpi4py import MPI", {"MPI4PY_RC_THREAD_LEVEL": "funneled"}, False, ""),
    ],
    ids=["default", "mpi4py", "rc", "lowered", "late", "program"],
)
def test_the_thread_level(start, variables, has_threads, term):
    done = run(sys.executable, "-c", f"{start}\n{HAS_THREADS}", **variables)
    assert done.stdout == f"{has_threads}\n"
    assert term in done.stderr and ("MPIDL_THREAD_LEVEL" in done.stderr) == bool(term)


@pytest.mark.slow
def test_ranks_with_different_thread_levels_use_the_lowest():
    rank = sys.executable, "-c", f"{HAS_THREADS}; import mpidl.distributed as d; d.init()"
    done = run(
        "mpirun", "-n", "1", *rank, ":", "-n", "1", "env", "MPIDL_THREAD_LEVEL=funneled", *rank
    )
    assert done.stdout.count("False") == 2 and "rank 1 has a lower" in done.stderr


@pytest.mark.ci("reader")
@pytest.mark.slow
@pytest.mark.parametrize(
    "statement",
    [
        "from mpidl.data import Reader",
        "mpidl.init()",
        "from mpi4py import MPI; mpidl.init()",
        "ThreadPoolExecutor().submit(__import__, 'h5py').result()",
    ],
    ids=["reader", "init", "program", "thread"],
)
def test_a_handler_of_sighup_survives(statement):
    code = f"""
import signal, mpidl
from concurrent.futures import ThreadPoolExecutor
signal.signal(signal.SIGHUP, lambda *_: print("handled"))
{statement}
signal.raise_signal(signal.SIGHUP)
"""
    assert run(sys.executable, "-c", code).stdout == "handled\n"


@pytest.mark.parametrize("state", ["4: ACTIVE", "1: DOWN"])
def test_tcp_beside_a_faster_network_is_reported_once(state, tmp_path, monkeypatch, capfd):
    (tmp_path / "mlx5_0/ports/1").mkdir(parents=True)
    (tmp_path / "mlx5_0/ports/1/state").write_text(state)
    monkeypatch.setattr(tcp, "FAST", (tmp_path, tmp_path / "absent"))
    monkeypatch.setattr(tcp, "_has_reported", False)
    monkeypatch.setattr(tcp, "_received_bytes", iter(range(0, 1 << 30, tcp.PROBE)).__next__)
    monkeypatch.setattr(losses, "reported", lambda: True)
    for _ in range(2):
        assert all(on_ranks(3, lambda context: tcp.choose_piece(context.comm, (0, 0, 1))))
    output = capfd.readouterr().err
    assert output.count("mlx5_0") == output.count("fault.mode") == ("ACTIVE" in state)
