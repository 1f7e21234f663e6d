"""When a loop steps, saves, stops and warns, compared with a plain model of those rules."""

import signal
from contextlib import nullcontext, suppress
from types import SimpleNamespace

import numpy as np
import pytest

from mpidl import data, fleet, nn, optim
from mpidl.errors import STOPPED, ConfigError
from mpidl.fleet import epochs, network
from mpidl.fleet.safeguards import COMPARE_EVERY, LoopSafeguards
from mpidl.fleet.stopping import stops
from mpidl.fleet.values import LoopSamples
from tests.support.raising import raises
from tests.support.strategies.small_loops import build, finish_loop, in_data_folder  # noqa: F401
from tests.support.thread_programs import run_program


@pytest.fixture
def saves(monkeypatch):
    """Return the steps that rank 0 has saved. No file is written."""

    def write(self, path, step, *rest, **options):
        if self.context.is_root:
            steps.append(step)

    steps = []
    monkeypatch.setattr(network.LoopNetwork, "write", write)
    return steps


def predict_events(total, every, interval, left_at, stop_at):
    """Return the steps and the saves of a loop with 6 steps in an epoch, which take a minute."""
    taken, saved = [], []
    step = minutes = 0
    while step < total:
        end = min(step - step % 6 + 6, total)
        taken.append(step)
        is_due = 0 < interval <= minutes
        minutes += 1
        step = end if step == left_at else step + 1
        if is_due or step == end or stop_at in taken or (every and step % every == 0):
            saved.append(step)
            minutes = 0
        if stop_at in taken:
            break
    return taken, saved


@pytest.mark.parametrize("seed", range(24))
def test_the_events_of_a_drawn_loop(seed, saves, monkeypatch, capfd):
    rng = np.random.default_rng(seed)
    total, every, left_at, stop_at = rng.integers([7, 0, 0, 0], [15, 6, 20, 20]).tolist()
    strategy = "allreduce" if seed % 3 else "hogwild"
    interval = seed % 3 * 2
    stop_at = {1: 5, 2: total - 1, 3: 5, 6: total - 1}.get(seed, stop_at)

    def run(context):
        fleet.init(strategy)
        optimizer = build()
        options = {"folder": "run", "every_steps": every, "every_minutes": interval}
        try:
            for epoch in optimizer.iterate_epochs("data", 1, steps=total, **options):
                assert (len(epoch), epoch.total_steps) == (min(6, total - 6 * epoch.number), total)
                for step, _ in epoch:
                    taken.append(step)
                    if step == stop_at:
                        signal.raise_signal(signal.SIGUSR1)
                    optimizer.step(0.1, count=1)
                    if step == left_at:
                        break
        except SystemExit as stop:
            return stop.code
        return 0

    taken = []
    monkeypatch.setattr(epochs, "time", SimpleNamespace(monotonic=lambda: 7 + 60 * len(taken)))
    (status,) = run_program((0,), run)
    assert (taken, saves) == predict_events(total, every, interval, left_at, stop_at)
    assert status == STOPPED * (saves[-1] < total)
    assert capfd.readouterr().err.count(f"saved step {saves[-1]} of {total}") == bool(status)


def test_an_asynchronous_round_lasts_until_the_next_checkpoint(saves, monkeypatch):
    def run(context):
        fleet.init("hogwild")
        for epoch in build().iterate_epochs("data", 1, epochs=1, folder="run", every_minutes=3):
            taken.extend(step for step, _ in epoch)

    def steps_within(self, seconds, limit):
        allowed.append(seconds)
        return 2

    taken, allowed = [], []
    monkeypatch.setattr(epochs, "FIRST_TIMED_ROUND", 1)
    monkeypatch.setattr(epochs.StepRound, "steps_within", steps_within)
    monkeypatch.setattr(epochs, "time", SimpleNamespace(monotonic=lambda: 7 + 60 * len(taken)))
    run_program((0,), run)
    assert (saves, allowed) == ([3, 6], [120, 180, 60, 180])


@pytest.mark.parametrize("strategy", ["allreduce", "hogwild"])
@pytest.mark.parametrize("folder", [None, "run"])
def test_a_signal_after_the_steps_stops_only_a_loop_that_can_save(strategy, folder, saves):
    def run(context):
        fleet.init(strategy)
        optimizer, taken = build(), 0
        fleet.should_stop()
        with suppress(SystemExit):
            for epoch in optimizer.iterate_epochs("data", 2, epochs=2, folder=folder):
                taken += len([optimizer.step(0.1, count=1) for _ in epoch])
                if context.rank:
                    signal.raise_signal(signal.SIGUSR1)
        return taken

    assert (sum(run_program((0, 0), run)), saves) == ((6, [3]) if folder else (12, []))


def test_a_resumed_loop_says_where_it_is(capfd, monkeypatch):
    def run(context):
        with build() as optimizer:
            for length in 1, 2, 2:
                finish_loop(optimizer, "run", length)

    checks = []
    monkeypatch.setattr(epochs.loops, "check_folder_identity", lambda *_, **kw: checks.append(kw))
    run_program((0, 0), run)
    notes = [line.partition("run: ")[2] for line in capfd.readouterr().err.splitlines()]
    assert notes == ["resuming at step 2 of 4", "loaded step 4, so no step is left"]
    assert checks.count({"will_train": True, "accepts": False}) == 6


def test_the_limits_of_the_arguments():
    def run(context):
        optimizer = build()
        for valid in {"global_batch": 2, "steps": 0}, {"global_batch": 6, "epochs": 0}:
            assert not list(optimizer.iterate_epochs("data", **valid))
        for option, invalid in [
            *(("global_batch", {"global_batch": size}) for size in (1, 7, 2.0)),
            ("steps", {"steps": -1, "epochs": None}),
            ("epochs", {"epochs": 1.0}),
            ("epochs", {"steps": 1}),
            ("every_minutes", {"every_minutes": "5"}),
            ("folder", {"every_minutes": 1}),
            ("folder", {"every_steps": 1}),
        ]:
            with raises(ConfigError, option=option) as caught:
                optimizer.iterate_epochs("data", **{"global_batch": 2, "epochs": 1} | invalid)
            assert "iterate_epochs" in caught.value.where
        for stale in optimizer.iterate_epochs("data", 2, epochs=1):  # noqa: B007
            break
        with raises(ConfigError, match="only once"):
            iter(stale)

    run_program((0, 0), run)


@pytest.mark.parametrize("option", ["start_epoch", "warmup_epochs"])
@pytest.mark.parametrize("assumed", [2, 3])
def test_a_warmup_in_epochs_gets_their_length(option, assumed):
    def run(context):
        fleet.init("local_sgd", **{option: 2})
        optimizer = build(epoch_steps=assumed)
        next(optimizer.iterate_epochs("data", 2, epochs=3))
        return optimizer.strategy.start_step

    assert run_program((0, 0), run) == [6, 6]


def test_a_stored_loop_keeps_the_epochs_that_its_warmup_has_counted(monkeypatch):
    def run(context):
        fleet.init("local_sgd", start_epoch=2)
        with monkeypatch.context() as patch:
            patch.setattr("mpidl.fleet.epochs.LoopSamples", lambda *parts: LoopSamples(*parts[:-1]))
            finish_loop(build(), "run")
        for length in 2, 3:
            finish_loop(optimizer := build(), "run", length)
            assert optimizer.strategy.start_step == 2

    run_program((0,), run)


@pytest.mark.parametrize(
    "moment", ["start", "step", "break", "round", "next round", "synchronize", "resume", "never"]
)
def test_a_discarded_change_is_found_after_each_call(moment):
    def run(context):
        def reach(name):
            if name == moment:
                optimizer.model.parameters.values[0] += 1

        fleet.init("async_gossip")
        optimizer = build()
        reach("start")
        for number in optimizer.iterate_steps(2):
            optimizer.step(0.1, count=1)
            reach("break" if number else "step")
            if number:
                break
        reach("next round")
        list(optimizer.iterate_steps(1))
        reach("round")
        optimizer.synchronize()
        reach("synchronize")
        optimizer.resume(optimizer.save("one.h5"))
        reach("resume")
        optimizer.synchronize()

    with nullcontext() if moment == "never" else raises(ConfigError, match="discard"):
        run_program((0,), run)


def test_weights_are_compared_in_the_first_steps_and_then_at_an_interval(monkeypatch):
    def run(context):
        optimizer = build()
        for step in range(1, 3 * COMPARE_EVERY):
            monkeypatch.setattr(LoopSafeguards, "record_weights", lambda _, n=step: steps.append(n))
            optimizer.step(0.1, count=1)

    steps = []
    run_program((0,), run)
    assert steps == [*range(1, COMPARE_EVERY + 1), 2 * COMPARE_EVERY]


def test_a_sampler_for_all_ranks_is_no_mistake_between_the_rounds(capfd):
    def run(context):
        fleet.init("parameter_server")
        optimizer = build()
        list(optimizer.iterate_steps(0))
        with data.Reader("data", comm=context) as reader:
            loader = data.Loader(reader, data.LaneSampler(6, 2, context.rank, 2), comm=context)
            list(loader.epoch(0))
            loader.close()
        optimizer.synchronize()

    run_program((0, 0), run)
    assert "warning" not in capfd.readouterr().err


@pytest.mark.parametrize("state", ["agreed", "apart"])
def test_an_answered_request_gets_no_warning(state, capfd):
    def run(context):
        setattr(stops, state, True)
        assert all(fleet.should_stop(after=0) for _ in range(3))
        stops.is_postponed = True
        assert fleet.should_stop(after=0) == (state == "apart")
        stops.listen(float("inf"))
        assert fleet.should_stop(comm=context) == stops.is_announced == (state == "agreed")
        for invalid in "world", 0:
            with raises(ConfigError, option="comm"):
                fleet.should_stop(comm=invalid)

    run_program((0,), run)
    assert not capfd.readouterr().err


@pytest.mark.parametrize("strategy", ["allreduce", "local_sgd", "hogwild"])
def test_closing_leaves_equal_models_that_need_no_other_rank(strategy):
    def run(context):
        fleet.init(strategy)
        with build(optim.Adam, [nn.BatchNorm()]) as optimizer:
            model = optimizer.model
            for _ in optimizer.iterate_steps(2):
                y, backward = model.forward(np.eye(3, dtype="f4") + context.rank, train=True)
                backward(y + context.rank, optimizer.on_gradients_ready)
                optimizer.step(0.1, count=3)
        optimizer.close()
        result = model.parameters.values.tobytes(), model.parameters.state.tobytes()
        if context.is_root:
            model.forward(np.eye(3, dtype="f4"), train=True)
        for call in (
            lambda: optimizer.step(0.1, count=1),
            lambda: optimizer.on_gradients_ready(0, 1),
        ):
            with raises(ConfigError, match="closed"):
                call()
        with raises(ConfigError, match="closed"):
            build(others={"head": optimizer})
        return result

    assert len(set(run_program((0, 0), run))) == 1


@pytest.mark.parametrize(
    ("first", "second", "nodes", "is_valid"),
    [
        ("hogwild", "hogwild", (0, 0), True),
        ("hogwild", "hogwild", (0, 1), False),
        ("hogwild", "allreduce", (0, 0), False),
        ("gossip", "allreduce", (0, 1), True),
    ],
)
def test_which_strategies_share_a_loop(first, second, nodes, is_valid):
    def run(context):
        fleet.init(second)
        head = build()
        fleet.init(first)
        if not is_valid:
            with raises(ConfigError, match="hogwild cannot"):
                build(others={"head": head})
            return
        both = build(others={"head": head})
        for others in [head], {1: head}, {"a b": head}, {"a": both}:
            with raises(ConfigError, option="others"):
                build(others=others)
        with raises(ConfigError, match="own model"):
            fleet.distributed_optimizer(head.optimizer, head.model, others={"a": head})

    run_program(nodes, run)
