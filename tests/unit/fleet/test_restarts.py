"""A loop continues only its own experiment, and stops if a restart would lose its state."""

import itertools
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest

from mpidl import fleet, nn
from mpidl.errors import CheckpointError, ConfigError
from mpidl.fleet import stopping
from mpidl.launch import identity
from tests.support.raising import raises
from tests.support.strategies.small_loops import build, finish_loop, in_data_folder  # noqa: F401
from tests.support.thread_programs import run_program


class Counting(nn.Layer):
    """The identity, with one counter that can be saved and one that cannot."""

    kind = "counting"

    def __init__(self):
        super().__init__()
        self.passes = 0
        self.totals = np.zeros(1)
        self.counter = itertools.count()

    def output_shape(self, shape):
        return shape

    def forward(self, x, train):
        return x, lambda gradient: gradient


def run_loop(optimizer, epochs, in_step=lambda: None, **options):
    for epoch in optimizer.iterate_epochs("data", 1, epochs=epochs, folder="run", **options):
        for _ in epoch:
            in_step()
            optimizer.step(0.1, count=0)


def test_another_model_stops_unless_the_same_job_restarts(monkeypatch):
    def run(context):
        with build(layers=[nn.ReLU()]) as optimizer:
            finish_loop(optimizer, "run")
        files = sorted(Path("run").glob("*.h5"))
        with build() as optimizer:
            with raises(CheckpointError, match="another model"):
                finish_loop(optimizer, "run", epochs=4)
            assert sorted(Path("run").glob("*.h5")) == files
            monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
            identity._command = None
            identity._recorded.clear()
            finish_loop(optimizer, "run", epochs=2)
            assert optimizer.resume("run").step == 4

    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setattr(identity, "_command", None)
    run_program((0,), run)


@pytest.mark.parametrize("is_hand_written", [False, True])
def test_accepted_changes_include_other_arguments(is_hand_written, monkeypatch):
    def train(epochs, accepts):
        identity.identify_process(("train.py", f"--epochs={epochs}"), {})
        identity._recorded.clear()
        with build() as optimizer:
            if is_hand_written:
                optimizer.resume("run", accept_changes=accepts)
                optimizer.save("run", epochs)
            else:
                run_loop(optimizer, epochs, accept_changes=accepts)
        return sorted(Path("run").glob("*.h5"))

    def run(context):
        files = train(2, False)
        with raises(ConfigError, match="another experiment"):
            train(4, False)
        assert sorted(Path("run").glob("*.h5")) == files
        assert train(4, True)[-1] > files[-1]

    monkeypatch.setattr(identity, "_command", None)
    run_program((0,), run)


@pytest.mark.parametrize("answer", ["argument", "restart"])
def test_a_hand_written_loop_resumes_only_its_own_model(answer, monkeypatch):
    def run(context):
        with build(layers=[nn.ReLU()]) as optimizer:
            optimizer.save("run", 1)
        with build(layers=[nn.Activation("tanh")]) as optimizer:
            with raises(CheckpointError, match="another model"):
                optimizer.resume("run")
            if answer == "restart":
                monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
                identity._command = None
                identity._recorded.clear()
            assert optimizer.resume("run", accept_changes=answer == "argument").step == 1

    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setattr(identity, "_command", None)
    run_program((0,), run)


def test_the_file_of_another_model_is_loaded_but_not_replaced():
    def run(context):
        with build(layers=[nn.ReLU()]) as optimizer:
            optimizer.save("one.h5", 1)
        with build(layers=[dropout := nn.Dropout(0.5)]) as optimizer:
            assert optimizer.resume("one.h5").step == 1
            with raises(CheckpointError, match="overwritten"):
                optimizer.save("one.h5")
            optimizer.save("own", 2)
            dropout.rate = 0.1
            assert optimizer.resume("own").step == 2
            optimizer.resume("one.h5", accept_changes=True)
            optimizer.save("one.h5")

    run_program((0, 0), run)


def test_each_pass_between_two_updates_has_its_own_masks_also_after_a_resume():
    def draw(optimizer):
        return optimizer.model.forward(np.ones((16, 3)), train=True)[0].tobytes()

    def run(context):
        with build(layers=[nn.Dropout(0.5)]) as optimizer:
            optimizer.model.parameters.values[:6] = 1
            masks = [draw(optimizer), draw(optimizer)]
            optimizer.save("run")
            masks.append(draw(optimizer))
        with build(layers=[nn.Dropout(0.5)]) as optimizer:
            optimizer.resume("run")
            assert draw(optimizer) == masks[-1]
        return masks

    first, second = run_program((0, 0), run)
    assert len({*first, *second}) == 6


FAILING_SAVE = """
from mpidl import fleet, nn, optim
from mpidl.errors import CheckpointError
from mpidl.fleet.state import LoopState

def fail(*arguments):
    raise CheckpointError("the disk is full", agreed=True)

LoopState.save = fail
fleet.init()
model = nn.Model([nn.Dense(1)], (3,), fleet.create_ops("numpy"))
optimizer = fleet.distributed_optimizer(optim.SGD(model.parameters, model.ops), model)
for epoch in optimizer.iterate_epochs("data", 2, epochs=3, folder="run"):
    for _ in epoch:
        optimizer.step(0.1, count=0)
    break
print("the program has finished")
"""


@pytest.mark.ci
def test_a_failed_save_after_a_break_fails_the_program():
    command = [sys.executable, "-c", FAILING_SAVE]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 1 and "the disk is full" in done.stderr
    assert "has finished" in done.stdout


def test_the_edits_that_a_loop_makes_to_its_layers_are_restored():
    def run(context):
        for epochs in 1, 2, 3:
            dropout, counting = nn.Dropout(0.5), Counting()

            def edit(dropout=dropout, counting=counting):
                dropout.rate /= 2
                counting.passes += 1
                counting.totals += 2

            with build(layers=[dropout, counting]) as optimizer:
                run_loop(optimizer, epochs, edit)
        assert (dropout.rate, counting.passes, counting.totals) == (0.5**19, 18, 36)

    run_program((0,), run)


@pytest.mark.parametrize("exit_by", ["break", "own save", "error"])
@pytest.mark.parametrize("strategy", ["allreduce", "hogwild"])
def test_a_break_saves_its_epoch_and_ends_the_loop(exit_by, strategy):
    def list_epochs(epochs, last=None):
        numbers = []
        optimizer = build()
        for epoch in optimizer.iterate_epochs("data", 2, epochs=epochs, folder="run"):
            for _ in epoch:
                optimizer.step(0.1, count=1)
            numbers.append(epoch.number)
            if epoch.number == last:
                if exit_by == "error":
                    raise KeyError
                if exit_by == "own save":
                    optimizer.save("run", 6)
                break
        return numbers

    def run(context):
        fleet.init(strategy)
        with suppress(KeyError):
            list_epochs(3, last=1)
        return build().resume("run").step, list_epochs(3), list_epochs(4)

    expected = {"break": (6, [], [2, 3]), "own save": (6, [2], [3]), "error": (3, [1, 2], [3])}
    assert run_program((0, 0), run) == [expected[exit_by]] * 2


def test_state_that_cannot_be_saved_stops_all_ranks():
    def run(context):
        def count():
            steps.append(next(layer.counter) if context.rank else 0)

        steps = []
        with build(layers=[layer := Counting()]) as optimizer:
            name = f"{layer.name}.counter"
            with pytest.raises(ConfigError, match=rf'ignore=\["{name}"\]'):
                for epoch in optimizer.iterate_epochs("data", 2, epochs=1, folder="run"):
                    for _ in epoch:
                        count()
                        optimizer.step(0.1, count=1)
            assert len(steps) == 2

    run_program((0, 0), run)


def test_a_value_that_cannot_be_saved_stops_before_the_first_step():
    def run(context):
        with build(layers=[layer := Counting()]) as optimizer:
            optimizer.loop_values["log"] = object()
            with pytest.raises(ConfigError, match=r'ignore=\["log"\]'):
                run_loop(optimizer, 1, pytest.fail)
            optimizer.loop_values["log"] = object()
            run_loop(optimizer, 1, layer.counter.__next__, ignore=["log", f"{layer.name}.counter"])
            assert optimizer.resume("run").step == 6

    run_program((0,), run)


@pytest.mark.parametrize("ranks", [1, 2])
def test_a_stop_is_not_ignored_without_an_optimizer(ranks, monkeypatch):
    def run(context):
        fleet.should_stop(after=0)
        if ranks == 1:
            assert fleet.should_stop()
        else:
            with pytest.raises(ConfigError, match="comm=comm"):
                fleet.should_stop()

    monkeypatch.setattr(stopping, "UNANSWERED_SECONDS", 0)
    run_program((0,) * ranks, run)
