"""Programs that own MPI: they finalize it, split it, and let ranks end at different times."""

import pytest

from tests.jobs.helpers import finish, has_line, start

HEAD = """
import sys, time
import numpy as np
from mpi4py import MPI
import mpidl
from mpidl import collectives
from mpidl.comm.hangs import watchdog
watchdog.LEFT, watchdog._tick = 0.2, 0.02
world, x = MPI.COMM_WORLD, np.ones(4)
def ring(comm):
    collectives.all_reduce(x, comm=comm, algorithm="ring")
"""


def run(ranks, code, *options, **variables):
    return finish(start(ranks, "python", *options, "-c", HEAD + code, **variables))


def test_a_program_works_on_after_it_has_finalized(tmp_path):
    code = f"""
from mpidl import distributed as dist, fleet, nn, optim
dist.init()
dist.all_reduce(x, async_op=True)
collectives.all_reduce(x.copy(), comm=world, algorithm="ring")
fleet.init("hogwild")
model = nn.Model([nn.Dense(1)], (1,), fleet.create_ops("numpy"))
optimizer = fleet.distributed_optimizer(optim.SGD(model.parameters, model.ops), model)
data = np.arange(40.0).reshape(-1, 1)
run = mpidl.fit(data, data[:, 0] / 3, epochs=1, output="{tmp_path}/run", verbose=False)
MPI.Finalize()
assert x[0] == 2 and len(model.forward(data)[0]) == 40
for call in (dist.barrier, lambda: dist.all_reduce(x), lambda: ring(world), optimizer.synchronize,
             fleet.barrier_worker, run.fit, lambda: run.predict(data)):
    try:
        call()
    except mpidl.MpidlError as error:
        print(error.what, flush=True)
optimizer.close()
dist.shutdown()
"""
    ended = run(2, code)
    assert ended.status == 0 and ended.out.count("finalized") == 14, ended.err
    assert "UCX" not in ended.err


ENDINGS = {
    "without init": "for _ in range(3 - (world.rank == 1)): ring(world)",
    "long step": "ring(world)\nif world.rank != 1: time.sleep(1.5); ring(world)",
    "no batch": "mpidl.init()\nif world.rank != 1: ring(world)\nMPI.Finalize()",
    "window": "ring(world)\ncollectives.api.Window(world, 4, np.float32)\n"
    "if world.rank != 1: ring(world)\nMPI.Finalize()",
    "freed part": "part = world.Split(world.rank // 2)\n"
    "for _ in range(3 - world.rank): ring(part)\npart.Free()",
    "recv": "ring(world)\nif world.rank == 0: collectives.recv(x, 1, comm=world)",
}


@pytest.mark.ci("no batch", "window", "recv")
@pytest.mark.slow
@pytest.mark.parametrize("ending", ENDINGS)
def test_a_rank_that_has_ended_is_named(ending):
    ended = run(3, ENDINGS[ending], MPIDL_WATCHDOG="0")
    assert ended.status != 0 and has_line(ended.err, "of rank 1 has ended"), ended.err


def test_only_the_finalizing_thread_calls_mpi():
    code = """
import threading
from mpidl.comm import mpi
ring(world)
callers, answer = set(), watchdog.Watchdog._answer
def record(self):
    if mpi.is_ending():
        callers.add(threading.get_ident())
    answer(self)
watchdog.Watchdog._answer = record
time.sleep(world.rank)
MPI.Finalize()
assert callers <= {threading.get_ident()}
"""
    ended = run(2, code)
    assert ended.status == 0, ended.err


def test_ranks_may_wait_for_each_other_after_a_third_has_ended():
    code = """
comm = mpidl.init().comm
ring(comm)
time.sleep(1.5 * (world.rank == 1))
comm.gather(0)
if world.rank == 1:
    time.sleep(1.5)
    collectives.send(x, 0, comm=comm)
if world.rank == 0:
    collectives.recv(x, 1, comm=comm)
"""
    ended = run(3, code)
    assert ended.status == 0, ended.err


def test_the_ring_has_a_time_limit_if_the_user_sets_one():
    code = "ring(world)\nimport os\nos.environ['MPIDL_WATCHDOG'] = '0.5'\n"
    ended = run(2, code + "time.sleep(200 * world.rank)\nring(world)")
    assert ended.status != 0 and has_line(ended.err, "rank 1 ", "not arrived"), ended.err


def test_mpi4py_still_aborts_after_an_exit_with_an_error():
    ended = run(2, "ring(world)\nif world.rank: sys.exit(7)\nworld.Barrier()", "-m", "mpi4py")
    assert ended.status == 7, ended.err


def test_shutdown_lets_the_program_choose_another_communicator():
    code = """
from mpidl import distributed as dist
for comm, size in ((MPI.COMM_SELF, 1), (world, 2), (None, 1)):
    dist.init(comm)
    assert dist.size() == mpidl.init().size == size
    dist.shutdown()
"""
    ended = run(2, code)
    assert ended.status == 0 and ended.err.count("init(MPI.COMM_WORLD)") == 2, ended.err


def test_an_error_in_the_writer_ends_a_simulation_that_waits_for_that_rank(tmp_path):
    code = f"""
from mpidl.data.writing import meeting
meeting.FAILURE_SECONDS = 0.2
with mpidl.data.ShardWriter("{tmp_path}/set") as writer:
    writer.append(x=x / (1 // (1 - world.rank)))
    world.Barrier()
"""
    ended = run(2, code, MPIDL_WATCHDOG="")
    assert ended.status != 0 and has_line(ended.err, "rank 1", "ZeroDivision"), ended.err
    assert not (tmp_path / "set").exists()


def test_an_exit_handler_of_the_program_may_release_the_other_ranks():
    code = """
import atexit
if world.rank == 0:
    atexit.register(world.send, "end", 1)
ring(world)
if world.rank == 1:
    print(world.recv(source=0))
"""
    ended = run(2, code)
    assert (ended.status, ended.out.strip()) == (0, "end"), ended.err


@pytest.mark.slow
def test_the_first_collective_obeys_the_time_limit():
    ended = run(2, "if world.rank == 0: ring(world)", MPIDL_WATCHDOG="0.5")
    assert ended.status != 0 and has_line(ended.err, "for rank 1"), ended.err


@pytest.mark.slow
@pytest.mark.parametrize("owner", ["pool", "pools.default"])
def test_a_destructor_may_release_the_other_ranks(owner, tmp_path):
    pools = "class Pool:\n    def __del__(self):\n        self.send('end', 1)\n"
    (tmp_path / "pools.py").write_text(pools)
    code = f"""
import pools
ring(world)
if world.rank == 0:
    log = open("{tmp_path}/log", "w")
    log.write("never closed")
    {owner} = pools.Pool()
    {owner}.send = world.send
else:
    print(world.recv(source=0))
"""
    (tmp_path / "main.py").write_text(HEAD + code)
    ended = finish(start(2, "python", str(tmp_path / "main.py")))
    assert (ended.status, ended.out.strip()) == (0, "end"), ended.err
    assert (tmp_path / "log").read_text() == "never closed"


PROGRAMS = {
    "groups of two threads": """
import threading
first, second = world.Dup(), world.Dup()
thread = threading.Timer(world.rank, lambda: ring(collectives.Group(second)))
thread.start()
time.sleep(0.2)
ring(collectives.Group(first))
thread.join()
""",
    "joining all threads": """
import threading
ring(world)
mpidl.init()
assert threading.enumerate() == [threading.main_thread()]
""",
    "a copy of the parameters": """
import copy
from mpidl import fleet, nn, optim
fleet.init()
model = nn.Model([nn.Dense(1), nn.BatchNorm()], (1,), fleet.create_ops("numpy"))
optimizer = fleet.distributed_optimizer(optim.SGD(model.parameters, model.ops), model)
best = copy.deepcopy(model.parameters, {id(model.ops): model.ops})
assert not np.shares_memory(best.values, model.parameters.values)
""",
    "a slow exit handler": """
import atexit
atexit.register(lambda: (time.sleep(1.5 * world.rank), ring(world)))
window = collectives.Window(world, 1, "i8")
ring(world)
""",
    "a suspended generator": """
def serve(send):
    try:
        yield
    finally:
        send("end", 1)
ring(world)
world.recv(source=0) if world.rank else next(server := serve(world.send))
""",
    "groups after the world": """
from mpidl import distributed as dist
dist.init()
dist.shutdown()
dist.init(MPI.COMM_SELF)
assert (dist.size(), mpidl.init().size) == (1, 2)
""",
}


@pytest.mark.slow
@pytest.mark.parametrize("program", PROGRAMS)
def test_a_correct_program_ends_normally(program):
    ended = run(2, PROGRAMS[program])
    assert ended.status == 0, ended.err


@pytest.mark.slow
def test_ranks_with_different_thread_levels_end():
    code = """
import mpi4py
from mpidl.comm import launcher
mpi4py.rc.thread_level = "funneled" if launcher.rank() else "multiple"
"""
    ended = finish(start(2, "python", "-c", f"{code}{HEAD}ring(world); print(MPI.Query_thread())"))
    assert ended.status == 0 and len(set(ended.out) - {"\n"}) == 2, ended.err


@pytest.mark.slow
def test_changing_teams_start_a_limited_number_of_watchdogs():
    code = """
watchdog.MAX_WATCHDOGS = 1
for outsider in range(3):
    team = world.Split(world.rank == outsider)
    ring(team)
    team.Free()
assert len(watchdog._watchdogs) == (world.rank > 0)
"""
    ended = run(3, code)
    assert ended.status == 0, ended.err


@pytest.mark.slow
def test_a_rank_that_exits_without_finalizing_ends_the_job():
    code = "ring(world)\nsys.exit(3) if world.rank else world.recv(source=1)"
    ended = run(2, code, MPI4PY_RC_FINALIZE="0")
    assert ended.status not in (0, None), ended.err


@pytest.mark.slow
def test_a_callback_of_finalize_may_use_the_ring():
    code = """
key = MPI.Comm.Create_keyval(delete_fn=lambda *_: (ring(world), print(x[0], flush=True)))
MPI.COMM_SELF.Set_attr(key, None)
ring(world)
MPI.Finalize()
"""
    ended = run(2, code)
    assert (ended.status, ended.out.count("4.0")) == (0, 2), ended.err
