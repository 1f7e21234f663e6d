"""docs/reference/fit.md and the pages on loops. Consecutive blocks run as one script."""

from __future__ import annotations

import re

import numpy as np
import pandas as pd
import pytest

from mpidl import checkpoint as ckpt
from tests.jobs.helpers import epochs_done, require
from tests.jobs.manual.clone import make_clone
from tests.jobs.manual.pages import checks, shows

PAGE = "docs/reference/fit.md"
FLEET = "docs/reference/fleet.md"
PADDLE = "docs/reference/paddle.md"
COLLECTIVES = "docs/reference/collectives.md"
SAME_ON_ALL_RANKS = """
from mpi4py import MPI
replicas = MPI.COMM_WORLD.allgather(model.parameters.values.tobytes())
assert len(replicas) == 2 and len(set(replicas)) == 1
"""


@pytest.mark.slow
@shows("docs/guide/model.md", "validation accuracy")
@checks("docs/guide/model.md", fit='model="mlp", epochs=5', launch="trees.py")
def test_fit_on_two_ranks(terminal, fit, launch):
    terminal.save("trees.py", fit, "assert list(run.predict(x[:3])) == list(y[:3])")
    terminal.run(launch)
    assert [path.name for path in terminal.folder.glob("runs/mlp-*")] == ["mlp-1"]


@pytest.mark.slow
@checks("docs/guide/model.md", fit='model="mlp", epochs=5')
@checks(PAGE, folds="accuracies = []")
def test_cross_validation(terminal, fit, folds):
    terminal.python(fit, folds, "assert len(accuracies) == 3 and min(accuracies) > 0.8")


RESULTS = """
assert len(run.metrics["accuracy"]) == 5 and (run.path / "training.png").is_file()
assert run.predict_proba(x[:3]).shape == (3, 3) and list(run.classes) == ["fir", "oak", "pine"]
assert run.evaluate(x, y)["accuracy"] > 0.9
"""


@pytest.mark.slow
@checks("docs/guide/model.md", fit='model="mlp", epochs=5')
@checks(PAGE, results="run.plot()", table="pd.DataFrame({")
@checks(PAGE, settings="batch_size=128", resume="mpidl.load(")
@checks(PAGE, commands="mpidl evaluate runs/mine")
def test_session(terminal, fit, results, table, settings, resume, commands):
    terminal.draw_curves()
    terminal.python(
        *(fit, results, RESULTS),
        *(table, "assert trees.predict(table[:9].drop(columns='tree')).shape == (9,)"),
        *(settings, "assert len(run.metrics['accuracy']) == 3"),
        *(resume, "assert len(run.metrics['accuracy']) == 5"),
        "pd.DataFrame(x[:9]).add_prefix('x').to_csv('new.csv', index=False)",
        "np.save('truth.npy', y[:9])",
    )

    *others, serve = terminal.text(commands).splitlines()
    assert epochs_done(terminal.run_pooled("\n".join(others))) == 20
    terminal.isolate_network()
    with terminal.serving(serve, "runs/mine/endpoint.json"):
        assert terminal.read_json("runs/mine/endpoint.json")["models"] == ["mine"]
    predicted = pd.read_csv(terminal.folder / "predictions.csv")["class"]
    assert np.mean(predicted == np.load(terminal.folder / "truth.npy")) > 0.7


@pytest.mark.slow
@checks(FLEET, loop='"local_sgd", steps=8', resume="optimizer.resume(", close="clip_norm=1.0")
def test_fleet_loop(terminal, loop, resume, close):
    terminal.python(loop, SAME_ON_ALL_RANKS, resume, close, ranks=2)
    saved = ckpt.list_checkpoints(terminal.folder / "runs/loop")
    assert [path.name for path in saved] == ["step-00000100.h5", "step-00000050.h5"]

    straight = ckpt.read_checkpoint(saved[0]).buffers
    saved[0].unlink()
    terminal.python(loop, resume, "assert first == 50", ranks=2)
    np.testing.assert_equal(dict(ckpt.read_checkpoint(saved[0]).buffers), dict(straight))


@pytest.mark.slow
@shows("docs/reference/simulations.md", "relative error")
@checks("docs/reference/simulations.md", command="in_situ.py")
def test_in_situ_example(terminal, command):
    make_clone(terminal)
    error = float(re.search(r"relative error .*: (.*)", terminal.run(command))[1])
    assert error < 0.036


@checks(FLEET, simulation="def learn(", part="world.Split")
def test_in_situ_lines(terminal, simulation, part):
    terminal.python(
        *(simulation, "assert sums.count == 20 and guess.shape == (1, 8)"),
        *(part, "assert world.rank == 3 or fleet.worker_num() == 3"),
        ranks=4,
    )


@pytest.mark.slow
@checks(PADDLE, program="import paddle")
def test_paddle_on_two_ranks_equals_one_rank(terminal, program):
    require("paddle")
    keep = "np.savez(f'{fleet.worker_num()}-{fleet.worker_index()}.npz', **weights)"
    weights = "weights = {name: value.numpy() for name, value in model.state_dict().items()}"
    for ranks in (1, 2):
        terminal.python("import paddle; paddle.seed(3)", program, weights, keep, ranks=ranks)
    assert (terminal.folder / "model.pdparams").is_file()
    single, second = (np.load(terminal.folder / name) for name in ("1-0.npz", "2-1.npz"))
    assert len(single) == 4
    for name, expected in single.items():
        np.testing.assert_allclose(second[name], expected, rtol=1e-4, atol=1e-5)


@checks(COLLECTIVES, program="async_op=True", ring="run_rounds")
def test_collectives(terminal, program, ring):
    terminal.python(ring, "assert (field == 2).all()", ranks=2)
    terminal.python(program, "assert x.tolist() == [1, 1, 1]  # the mean 0.5, summed", ranks=2)
