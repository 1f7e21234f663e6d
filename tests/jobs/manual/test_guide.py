"""The examples that run through the guide: a batch of 8 samples, a heated rod, and the plants."""

import json
import re

import h5py
import numpy as np
import pytest

from mpidl.errors import LOST
from tests.jobs.manual.pages import checks, find_block, shows
from tests.support.data.opened import read_all
from tests.support.manual.first_run import final

INSTALL = "docs/guide/install.md"
BATCH = "docs/guide/how-it-works.md"
SOLVER = "docs/guide/mpi4py.md"
DATA = "docs/guide/data.md"
JOBS = "docs/guide/jobs.md"
LARGE = "docs/guide/gpus.md"
INFERENCE = "docs/guide/inference.md"
PROBLEMS = "docs/guide/troubleshooting.md"
SECURITY = "docs/guide/security.md"
STAGES = ("0 wrote", "0 reads", "0 computes", "0 has the sum")
KILLED = 128 + 9


@pytest.mark.slow
@checks(INSTALL, command="mpidl doctor", shown="C kernels")
def test_doctor(terminal, command, shown):
    terminal.assert_shown(shown, terminal.run(command))


@shows(BATCH, *STAGES)
@checks(BATCH, write="ShardWriter", read="LaneSampler", passes="# w and b", ring="all_reduce")
def test_one_batch_has_exactly_the_printed_numbers(terminal, write, read, passes, ring):
    output = terminal.python(write, read, passes, ring, ranks=2)
    assert "".join(find_block(BATCH, excerpt).text for excerpt in STAGES) in output


@pytest.mark.slow
@shows(BATCH, "done after")
@checks(BATCH, settings="model.name", commands="cmp one.csv")
def test_one_rank_equals_two(terminal, settings, commands):
    terminal.python(find_block(BATCH, "ShardWriter"), ranks=2)
    terminal.save("line.toml", settings)
    assert "are identical" in terminal.run_pooled(commands)


@pytest.mark.slow
@shows(SOLVER, "1024 samples", "epoch 20", "surrogate 0.", "diffusivity 0.", "trained 0 epochs")
@checks(SOLVER, solver="def solve", simulate="manifest.samples", setup="mpidl.create_ops()")
@checks(SOLVER, ring="mean_loss", use="rod =", invert="misfit", fleet="iterate_epochs")
def test_from_a_solver_to_a_surrogate(terminal, solver, simulate, setup, ring, use, invert, fleet):
    terminal.save("solver.py", solver)
    terminal.python(simulate, ranks=2)
    terminal.python(setup, ring, ranks=2)
    for epochs in (20, 0):
        assert f"trained {epochs} epochs" in terminal.python(setup, fleet, ranks=2)
    recovered = "assert abs(guess[0, 0] - 0.37) < 0.01"
    resumable = "surrogate = mpidl.load_model('runs/heat')"
    terminal.python(use, invert, recovered, resumable, invert, recovered)


@pytest.mark.slow
@pytest.mark.skipif(not h5py.get_config().mpi, reason="h5py is serial")
@checks(SOLVER, opening='driver="mpio"', test="pytest.mark.mpi", command="--with-mpi")
def test_the_rod_with_mpi_io_and_pytest_mpi(terminal, opening, test, command):
    excerpts = "def solve", "manifest.samples", "mpidl.create_ops()", "mean_loss"
    solver, simulate, setup, ring = (find_block(SOLVER, excerpt).text for excerpt in excerpts)
    terminal.save("solver.py", solver)
    expected = terminal.python(simulate, setup, ring, ranks=2)
    shared = simulate.replace("overwrite=True", "overwrite=True, shared=True")
    setup = re.sub(r"reader = .*\n", terminal.text(opening), setup)
    actual = terminal.python(shared, setup, ring, "assert reader.uses_mpi; reader.close()", ranks=2)
    assert re.findall("epoch .*", actual) == re.findall("epoch .*", expected) != []
    terminal.save("test_gradients.py", test)
    assert terminal.run(command).count("1 passed") == 3


@pytest.mark.slow
@checks(PROBLEMS, program="one step fewer", shown="has ended")
def test_a_rank_leaves_early(terminal, program, shown):
    terminal.save("early.py", program)
    terminal.assert_shown(shown, terminal.run("mpirun -n 2 python early.py", status=LOST))


@pytest.mark.slow
@shows(DATA, "regression, mlp", "persistence")
@checks(DATA, table="column_stack", regression="--label rate", series="12.4", forecast="--ahead 3")
def test_a_regression_and_a_time_series(terminal, table, regression, series, forecast):
    terminal.python(table, series)
    assert final(terminal.run_pooled(regression), "r2") > 0.95
    assert final(terminal.run_pooled(forecast), "rmse") < 0.06


@pytest.mark.slow
@pytest.mark.usefixtures("plants")
@shows(JOBS, "from runs/long", "from runs/crash", "submitted:")
@checks(JOBS, resume="max_steps=50", crash="kill:1", grid="lr = [", sweep="--array")
def test_jobs(terminal, slurm, resume, crash, grid, sweep):
    # The kill could interrupt a background write.
    terminal.run("""printf '[checkpoint]\\nmode = "sync"\\n' >> run.toml""")
    assert "resuming at step 50" in terminal.run_pooled(resume)
    terminal.run(crash, status=KILLED)
    assert "resuming at step 30" in terminal.run(crash)
    terminal.save("sweep.toml", grid)
    slurm.hold()
    terminal.run(sweep)
    assert slurm.jobs[0]["options"]["array"] == "0-5"


@pytest.mark.slow
@pytest.mark.usefixtures("plants")
@shows(LARGE, "batches of 64", "a rank holds", "(tensor)")
@checks(LARGE, passes="micro_batches=16", zero="sync.stage=3", tensor="parallel.tensor=2")
def test_large_models(terminal, passes, zero, tensor):
    for command in (passes, zero, tensor):
        assert "validation accuracy 100.00 %" in terminal.run_pooled(command)


@pytest.mark.slow
@pytest.mark.usefixtures("plants")
@shows(LARGE, "plan: 40")
@checks(LARGE, command="runs/large-batch")
def test_a_larger_batch_raises_the_learning_rate(terminal, command):
    assert "learning rate 0.004," in terminal.run_pooled(command)


@pytest.mark.slow
@pytest.mark.usefixtures("plants")
@shows(INFERENCE, "species_predicted", "['fir'", "[0 2]", '"outputs"')
@checks(INFERENCE, predict="--join", load="mpidl.load", export="export runs/plants")
@checks(INFERENCE, runtime="onnxruntime", serve="mpidl serve", query="curl")
def test_using_a_model(terminal, predict, load, export, runtime, serve, query):
    terminal.run_pooled(predict)
    terminal.run_pooled(export)
    assert "[0 2]" in terminal.python(load, runtime)
    terminal.isolate_network()
    with terminal.serving(serve, "runs/plants/endpoint.json"):
        assert '"data":[2]' in terminal.run(query)


@pytest.mark.slow
@pytest.mark.usefixtures("plants")
@shows(PROBLEMS, "best baseline", "1e-07", "straggler", "has not arrived", "waited in")
@checks(PROBLEMS, stuck="lr=1e-7", rates="mpidl runs", report="mpidl report")
@checks(PROBLEMS, hang="hang:1", why="mpidl why")
def test_troubleshooting(terminal, stuck, rates, report, hang, why):
    assert "warning" in terminal.run_pooled(stuck)
    terminal.run_pooled(rates)
    assert "* rank 1 on" in terminal.run(report)
    terminal.run(hang, status=LOST)
    assert "rank 1" in terminal.run_pooled(why)


@pytest.mark.slow
@shows(PROBLEMS, "wait for each other")
@checks(PROBLEMS, program="a bug: all ranks")
def test_the_report_of_a_deadlock(terminal, program):
    terminal.save("train.py", program)
    terminal.run("mpirun -n 3 python train.py", status=LOST)


@pytest.mark.slow
@shows(PROBLEMS, "possible target leakage", "early stopping", '"recall"')
@checks(PROBLEMS, table="is_ill", leak="data/leaky", overfit="data/clinic", balance="balance=sqrt")
def test_leakage_overfitting_and_a_rare_class(terminal, table, leak, overfit, balance):
    terminal.python(table)
    assert "accuracy 100.00 %" in terminal.run_pooled(leak)
    output = terminal.run_pooled(overfit)
    losses = [float(loss) for loss in re.findall(r"(?m)^epoch .* loss (\S+)$", output)]
    assert losses[-1] > 1.5 * losses[1] and "leakage" not in output
    output = terminal.run_pooled(balance)
    plain, balanced = map(json.loads, re.findall(r'"recall": (\[.*?\])', output))
    assert balanced[0] < plain[0] and balanced[1] > plain[1] + 0.2


@pytest.mark.slow
@pytest.mark.usefixtures("plants")
@shows(SECURITY, "authority", "mpidl: error", "intact", "messages encrypted")
@checks(SECURITY, keys="keys init", seal="--seal-for", other="KEYS=no-keys", sign="mpidl sign")
@checks(SECURITY, messages="MPIDL_CHANNEL")
def test_security(terminal, keys, seal, other, sign, messages):
    pytest.importorskip("cryptography")
    terminal.log_in("ada")
    terminal.run(keys)
    terminal.run(seal)
    assert (terminal.folder / "runs/secret/checkpoints/best.h5").read_bytes()[1:6] == b"MPIDL"
    terminal.run(other, status=1)
    terminal.run(sign)
    terminal.run(messages)


@pytest.mark.slow
@checks(DATA, sweep="permutation(12)", shard="--label-files results.csv", shown="samples by 'file'")
def test_simulations_with_a_table_of_results(terminal, sweep, shard, shown):
    terminal.python(sweep)
    terminal.assert_shown(shown, terminal.run(shard))
    stored = read_all(terminal.folder / "data" / "sweep")
    np.testing.assert_allclose(stored["label"], stored["shape"].mean(axis=(1, 2)).ravel(), 1e-5)
