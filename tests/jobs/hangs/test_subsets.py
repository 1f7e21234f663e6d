"""Programs in which only some ranks communicate, stop or find a fault."""

import re
from pathlib import Path

import numpy as np
import pytest

from mpidl.data import Reader
from mpidl.errors import LOST, STOPPED
from tests.jobs.hangs.programs import HEAD
from tests.jobs.helpers import finish, start

PROGRAM = str(Path(__file__).with_name("subsets.py"))


@pytest.fixture
def run(tmp_path):
    def run_program(code, ranks=3):
        (tmp_path / "program.py").write_text(f"{HEAD}shorten_delays()\nx = np.zeros(4)\n{code}")
        return finish(start(ranks, "python", str(tmp_path / "program.py"), MPIDL_WATCHDOG=""))

    return run_program


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("first", range(0, 48, 6))
def test_drawn_programs_resume_to_their_uninterrupted_results(first, tmp_path):
    def run_seeds(folder, mode, status, *seeds):
        given = {"FOLDER": str(tmp_path / folder), "MODE": mode, "SEEDS": " ".join(map(str, seeds))}
        ended = finish(start(4, "python", PROGRAM, MPIDL_WATCHDOG="", **given))
        assert ended.status == status, (seeds, ended.err)
        assert not re.search(r"mpidl: (error|warning: (?!\d+ uncommitted))", ended.err), ended.err

    seeds = range(first, first + 6)
    run_seeds("whole", "finish", 0, *seeds)
    for seed in seeds:
        run_seeds("resumed", "stop", STOPPED, seed)
        for samples in tmp_path.glob(f"whole/{seed}-*-data"):  # the late member has saved too
            assert any(tmp_path.glob(f"resumed/{samples.name.removesuffix('-data')}/*.h5"))
    run_seeds("resumed", "finish", 0, *seeds)
    results = list(tmp_path.glob("whole/*.npy"))
    assert len(results) == 4 * len(seeds)
    for file in results:
        np.testing.assert_array_equal(np.load(tmp_path / "resumed" / file.name), np.load(file))
    for folder in tmp_path.glob("whole/*-results"):
        with Reader(folder) as whole, Reader(tmp_path / "resumed" / folder.name) as resumed:
            assert len(whole) == len(resumed) == 4
            np.testing.assert_array_equal(resumed.read([(0, 4)])["x"], whole.read([(0, 4)])["x"])


@pytest.mark.ci("writer.commit()")
@pytest.mark.slow
@pytest.mark.parametrize(
    "others",
    [
        "writer.commit()",
        "pass",
        "while True: writer.append(x=x[None]); time.sleep(0.01)",
        "collectives.barrier(comm=job)",
    ],
)
def test_a_stop_within_a_writer_reaches_the_others_as_a_stop(others, run, tmp_path):
    code = f"""from mpidl.data.writing import meeting
meeting.STOP_SECONDS = meeting.POLL_SECONDS = 0.2
job = init()
with data.ShardWriter({str(tmp_path / "data")!r}, append=True) as writer:
    writer.append(x=x[None])
    writer.commit()
    if rank == 1: sys.exit(fleet.STOPPED)
    {others}
print("continued")"""
    ended = run(code)
    assert (ended.status, ended.out) == (STOPPED, ""), ended.err
    assert "Traceback" not in ended.err and "mpidl: error" not in ended.err
    assert (tmp_path / "data").exists()


@pytest.mark.core
def test_a_partial_stop_ends_the_job_after_the_last_save(run):
    code = """job = init()
class Mark(logging.Handler):
    def emit(self, record):
        if "saving" in record.msg: open("noted", "w").close()
logging.getLogger("mpidl").addHandler(Mark())
if rank and fleet.should_stop(after=0, comm=MPI.COMM_SELF):
    while rank == 2 and not os.path.exists("noted"): time.sleep(0.05)
    print("saved")
    sys.exit(fleet.STOPPED)
collectives.all_reduce(x, comm=job)"""
    ended = run(code)
    assert (ended.status, ended.out.count("saved")) == (STOPPED, 2), ended.err
    assert "mpidl: error" not in ended.err


@pytest.mark.slow
def test_a_mistake_after_a_stop_of_all_ranks_is_an_error(run):
    ended = run("job = init()\nif fleet.should_stop(after=0, comm=job) and rank: job.barrier()", 2)
    assert ended.status == LOST, ended.err


@pytest.mark.ci("job.barrier()")
@pytest.mark.slow
@pytest.mark.parametrize("third", ["job.barrier()", "pass", "data.Reader('none', comm=bare)"])
def test_a_first_message_on_a_bare_communicator_names_the_missing_call(third, run):
    code = f"""job, bare = init(), world.Dup()
if rank == 0: collectives.send(x, 1, comm=bare)
elif rank == 1: collectives.recv(x, 0, comm=bare)
else: {third}"""
    ended = run(code)
    assert ended.status and "get_group(comm)" in ended.err, ended.err


@pytest.mark.core("pass")
@pytest.mark.slow
@pytest.mark.parametrize("ending", ["pass", "MPI.Finalize()"])
def test_the_ranks_that_find_a_fault_report_it_once(ending, run):
    code = """init()
from mpidl.base.log import logger
if rank:
    logger.shared_warning("a fault of some ranks")
logger.shared_warning("a fault of all ranks")
"""
    ended = run(code + ending)
    counts = [ended.err.count(name) for name in ("of some ranks", "of all ranks")]
    assert ended.status == 0 and counts == [1, 1], ended.err


@pytest.mark.slow
def test_the_warning_signal_spares_a_member_that_has_ended(run):
    code = """import mpidl, signal
first = world.bcast(os.getpid())
x = np.random.default_rng(0).normal(size=(64, 2))
def fit(name):
    mpidl.fit(x, x[:, 0], epochs=5, comm=MPI.COMM_SELF, output=f"{rank}/{name}", verbose=False)
fit("first")
world.Barrier()
if rank:
    for _ in range(30): os.kill(first, signal.SIGUSR1); time.sleep(0.1)
    signal.raise_signal(signal.SIGUSR1)
    fit("second")"""
    ended = run(code, 2)
    assert ended.status == STOPPED, ended.err


@pytest.mark.slow
def test_teams_with_different_numbers_of_models_then_train_together(run):
    pytest.importorskip("torch")
    code = """import torch
import mpidl.torch as hvd
def train():
    module = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2))
    sgd = torch.optim.SGD(module.parameters(), 0.1)
    hvd.use_all_ranks(module, sgd, torch.utils.data.DataLoader(range(8), batch_size=4))
    module(torch.randn(4, 2) + rank).exp().mean().backward()
    sgd.step()
    return str(module.state_dict())
hvd.init(world.Split(rank))
for _ in range(1 + rank): train()
hvd.shutdown()
hvd.init(world)
assert len(set(world.allgather(train()))) == 1"""
    ended = run(code, 2)
    assert ended.status == 0, ended.err
