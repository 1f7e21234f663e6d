"""A rank that never arrives is named; errors that nobody has waited for end the job."""

from __future__ import annotations

from pathlib import Path

import pytest

from mpidl.comm.mpi import set_limit
from mpidl.errors import ConfigError
from tests.jobs.faults.scripts import SHORT_WATCHDOG
from tests.jobs.helpers import FRESH, finish, has_line, start
from tests.support.jobs.programs import HEAD, job
from tests.support.raising import raises

# The name of the operation in the watchdog's report -> the statement that waits in it
WAITS = {
    "broadcast_object": "dist.broadcast_object({'a': 1})",
    "all_gather_object": "dist.all_gather_object(rank)",
    "new_group": "dist.new_group([0, 1])",
    "scatter": "dist.scatter(np.ones(3))",
    "the group": "from mpidl.collectives import Group; Group(CONTEXT.comm, name='late')",
    "broadcast_parameters": "dist.broadcast_parameters({'w': np.ones(3)})",
    "allgather": "CONTEXT.allgather_object(rank, int)",
    "bcast": "CONTEXT.bcast_object(rank, int, root=2)",
    "Barrier": "CONTEXT.barrier()",
    "allreduce": "CONTEXT.raise_on_all(None, 'testing')",
    "Bcast": "CONTEXT.comm.Bcast(np.ones(3), root=2)",
    "Gatherv": "CONTEXT.comm.Gatherv(x[-1:], (x[:3], [1, 1, 1]) if rank == 0 else None, root=0)",
    "asynchronous all-reduces": "dist.all_reduce(x[:3], async_op=True).wait()",
    "of 100000 x float32": "dist.all_reduce(x, async_op=True).wait()",
    "join": "dist.groups.world().joinable = True; dist.join()",
}
# Rank 2 stays away from each operation until it has been reported. Reports do not end this job.
ONE_AFTER_ANOTHER = """
from pathlib import Path
from mpidl.comm.hangs import watchdog
from mpidl.comm.context import init
CONTEXT, deadline = init(), time.monotonic() + 150
def record(text, missing):
    if 2 in missing and "elsewhere" in text and name in text.splitlines()[0]:
        (folder / name).write_text(text)
def elsewhere():
    while not os.path.exists(folder / name) and time.monotonic() < deadline:
        time.sleep(0.02)
watchdog.Watchdog._abort = lambda self: None
watchdog.HEAD_START = 0.1
watchdog.reports.append(record)
faulthandler.dump_traceback_later = lambda *args, **options: None
for name, statement in WAITS.items():
    shorten_watchdog(0.2)
    if rank == 2: elsewhere()
    exec(statement)
"""


@pytest.fixture(scope="module")
def reports(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with the watchdog's report for each of `WAITS`, all from one job."""
    folder = tmp_path_factory.mktemp("reports")
    setup = f"import faulthandler, pathlib\nfolder, WAITS = pathlib.Path({str(folder)!r}), {WAITS}"
    ended = job(3, setup + ONE_AFTER_ANOTHER)
    assert ended.status == 0, ended.err
    return folder


@pytest.mark.slow
@pytest.mark.parametrize("absent", WAITS)
def test_an_absent_rank_is_named(absent: str, reports: Path) -> None:
    """tests/jobs/exchange/test_collectives.py checks that such a report ends the job."""
    report = (reports / absent).read_text()
    assert has_line(report, "rank 2 ", "not arrived", "elsewhere"), report


@pytest.mark.slow
def test_a_rank_whose_program_ends_before_the_others_is_named() -> None:
    """As of a loop that stops early by a loss that each rank has for itself."""
    code = "from mpidl.comm.hangs import watchdog\nwatchdog.LEFT = 0.5\n"
    ended = job(2, code + "for step in range(3 + 2 * rank): dist.all_reduce(x)")
    assert ended.status != 0 and ended.err.count("mpidl: error") == 1, ended.err
    assert has_line(ended.err, "rank 0", "rank 1 waits", "all_reduce"), ended.err


@pytest.mark.slow
def test_a_stopped_coordinator_is_named_once() -> None:
    code = f"""{SHORT_WATCHDOG}
import signal
shorten_watchdog(1)
if rank == 0: os.kill(os.getpid(), signal.SIGSTOP)
dist.all_reduce(x)
"""
    ended = job(4, code)
    assert ended.status != 0 and ended.err.count("mpidl: error") == 1, ended.err
    assert has_line(ended.err, "rank 0 ", "not answer"), ended.err


@pytest.mark.parametrize("limit", ["soon", "-1", "nan"])
def test_a_time_limit_that_is_none_is_refused(limit: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MPIDL_WATCHDOG", limit)
    with raises(ConfigError, match=f"MPIDL_WATCHDOG.*'{limit}'"):
        set_limit(None)


def test_an_error_that_nobody_waited_for_ends_the_job_at_exit() -> None:
    code = """
dist.all_reduce(x, op='nonsense', async_op=True)
print("continued", flush=True)
from mpi4py import MPI
MPI.COMM_WORLD.Barrier()  # the first rank that exits ends the others
"""
    ended = job(2, code)
    assert ended.status != 0 and ended.out.count("continued") == 2
    assert has_line(ended.err, "never waited", "'nonsense'"), ended.err


@pytest.mark.slow
def test_an_error_of_one_rank_that_nobody_waited_for_ends_the_job_at_exit() -> None:
    ended = job(2, "handle = dist.all_reduce(x, 'avg', async_op=True) if rank == 1 else None")
    assert ended.status != 0 and has_line(ended.err, "error", "rank 1"), ended.err


@pytest.mark.slow
def test_operations_that_nobody_waited_for_are_done_at_exit() -> None:
    code = """
y = np.ones(5)
dist.all_reduce(y, async_op=True)
from mpidl.comm import mpi
mpi._hooks.insert(0, lambda: print("sum", y[0], flush=True))
"""
    ended = job(2, code)
    assert ended.status == 0 and ended.out.count("sum 2.0") == 2, ended.err


@pytest.mark.slow
def test_a_message_of_more_than_two_gib() -> None:
    """Two ranks with 2^31 + 5 bytes each: Open MPI 5 refuses to count them.

    tests/ranks/collectives/test_counts.py sees that no collective sends more than a limit at once.
    Here one does so with the limit of MPI, and four with MPIDL_TEST_POOL=0.
    """
    factors = (1, 2, 4, 4) if FRESH else (1,)
    code = f"""
from mpidl import collectives
from mpidl.comm.context import init
n, comm = 2**31 + 5, init().comm
y = np.zeros(n, np.uint8)
if rank == 0:
    y[[0, 2**30, 2**31 - 1, -1]] = 1, 2, 3, 4
moves = (
    lambda: collectives.broadcast(y, comm=comm),
    lambda: collectives.all_reduce(y, comm=comm),
    lambda: collectives.all_reduce(y, comm=comm, algorithm="native"),
    lambda: collectives.send(y, 1, comm=comm) if rank == 0 else collectives.recv(y, 0, comm=comm),
)
for move in moves[:{len(factors)}]:
    move()
    print(y[[0, 2**30, 2**31 - 1, -1, 1, -2]].tolist(), flush=True)
"""
    ended = finish(start(2, "python", "-c", HEAD + code))
    assert ended.status == 0, ended.err
    for factor in factors:
        values = [factor, 2 * factor, 3 * factor, 4 * factor, 0, 0]
        assert ended.out.count(str(values)) >= 2, ended.out


@pytest.mark.core
def test_a_loop_of_ones_own_does_not_wait_for_ever() -> None:
    code = f"""{SHORT_WATCHDOG}
from mpidl import fleet
from mpidl.comm.hangs import watchdog
from mpidl.comm.context import init
fleet.init(watchdog=150)
assert watchdog.patience() == 150
watchdog.LEFT = 150  # else rank 1 might report first that rank 0 waits for it
shorten_watchdog(1.5)
if fleet.is_first_worker():
    init().barrier()  # rank 1 has no more data, and has ended
"""
    ended = finish(start(2, "python", "-c", code))
    assert ended.status != 0 and has_line(ended.err, "rank 1 ", "not arrived"), ended.err
