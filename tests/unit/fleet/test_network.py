"""What a loop passes on to its strategy, its checkpoints and its listeners."""

import signal
from functools import partial

import numpy as np
import pytest

import mpidl
from mpidl import checkpoint as ckpt
from mpidl import fleet, nn, optim
from mpidl.checkpoint.lock.job import LoopLock
from mpidl.comm import phases
from mpidl.comm.hangs import watchdog
from mpidl.errors import ConfigError, ShapeError
from mpidl.sync import AllReduce, RunInfo
from tests.support.raising import raises
from tests.support.strategies.small_loops import build, in_data_folder  # noqa: F401
from tests.support.thread_programs import run_program


def test_the_strategy_learns_the_facts_of_the_loop():
    given = {"epoch_steps": 7, "micro_batches": 4, "seed": 5}

    def run(context):
        assert build(optim.LAMB, [nn.BatchNorm()], **given).strategy.run == RunInfo(
            2,
            optimizer="LAMB",
            per_tensor=True,
            sparse_updates=False,
            needs_collective=True,
            **given,
        )
        facts = build(lambda *parts: optim.SGD(*parts, momentum=0)).strategy.run
        assert facts.sparse_updates and not (facts.per_tensor or facts.needs_collective)

    run_program((0, 0), run)


@pytest.mark.parametrize("settings", [{"strategy": "hogwild"}, {"strategy": "zero", "stage": 3}])
def test_after_closing_each_rank_has_a_model_of_its_own(settings):
    def run(context):
        fleet.init(**settings)
        with build() as optimizer:
            expected = optimizer.values() + context.rank
        parameters = optimizer.model.parameters
        parameters.values[...] += context.rank
        context.barrier()
        np.testing.assert_array_equal(parameters.values, expected)
        assert parameters.gradients.size == parameters.length

    run_program((0, 0), run)


@pytest.mark.parametrize("ranks", [1, 2])
def test_notes_that_concern_several_workers(ranks, capfd):
    def run(context):
        fleet.init("gossip")
        build(optim.Adam).step(0.1, count=1)
        fleet.init("hogwild")
        optimizer = build()
        for steps in (0, 3, 4):
            list(optimizer.iterate_steps(steps))

    run_program((0,) * ranks, run)
    log = capfd.readouterr().err
    texts = "has no warmup", "divides the numbers", "0 to 5 among 2"
    assert [*map(log.count, texts)] == [ranks - 1] * 3


def test_a_checkpoint_has_the_settings_and_later_steps_check_its_lock(tmp_path, monkeypatch):
    def run(context):
        fleet.init("local_sgd")
        optimizer = build(optim.Adam)
        optimizer.resume(tmp_path)
        optimizer.step(0.1, count=1)
        optimizer.save(tmp_path)

    checks = []
    monkeypatch.setattr(LoopLock, "before_step", lambda self: checks.append(self))
    run_program((0, 0), run)
    config = ckpt.read_checkpoint(ckpt.list_checkpoints(tmp_path)[0]).meta.config
    assert (config["optim"]["name"], config["sync"]["strategy"]) == ("adam", "local_sgd")
    assert len(checks) == 2


def test_a_server_counts_the_steps_of_the_loop(tmp_path, monkeypatch):
    def run(context):
        fleet.init("parameter_server")
        optimizer = build()
        for _ in optimizer.iterate_steps(2):
            optimizer.step(0.1, count=1)
        for epoch in optimizer.iterate_epochs(tmp_path / "data", 6, epochs=3):
            for _ in epoch:
                optimizer.step(0.1, count=4)

    def note_step(optimizer, lr, step=None):
        if optimizer is None:
            served.append(step)

    served = []
    monkeypatch.setattr(phases, "note_step", note_step)
    run_program((0, 0), run)
    assert served[:3] == [1, 2, 1] and served[-1] == 3


@pytest.mark.parametrize("source", ["none", "should_stop", "sums"])
def test_a_break_that_may_answer_a_stop_skips_no_step(tmp_path, source):
    def iterate(optimizer):
        return optimizer.iterate_epochs(tmp_path / "data", 2, epochs=2, folder=tmp_path / "run")

    def stop(context):
        fleet.init()
        optimizer = build()
        with pytest.raises(SystemExit):
            for epoch in iterate(optimizer):
                for _ in epoch:
                    signal.raise_signal(signal.SIGUSR1)
                    sums = optimizer.step(0.1, count=1)
                    assert source != "should_stop" or fleet.should_stop()
                    assert source != "sums" or sums.stop
                    break

    def resume(context):
        return [step for epoch in iterate(build()) for step, _ in epoch]

    run_program((0, 0), stop)
    assert run_program((0, 0), resume)[0] == [*range(3 if source == "none" else 1, 6)]


def test_an_untouched_model_is_initialized_with_the_seed():
    def run(context):
        model = nn.Model([nn.Dense(2), nn.Dense(1)], (3,), fleet.create_ops("numpy"))
        sgd = optim.SGD(model.parameters, model.ops)
        optimizer = fleet.DistributedOptimizer(sgd, model, seed=5)
        values = optimizer.values().copy()
        optimizer.model.parameters.initialize(5)
        assert values.any() and np.array_equal(values, optimizer.values())

    run_program((0, 0), run)


def test_the_timeout_reaches_the_watchdog():
    def run(context):
        watchdog.start = lambda comm, seconds: limits.append(seconds)  # `run_program` restores it
        fleet.init(watchdog=7)
        fleet.init()

    limits = []
    run_program((0,), run)
    assert limits == [7, None]


def test_hogwild_adds_sparse_values_of_all_ranks():
    def run(context):
        fleet.init("hogwild")
        optimizer = build()
        before = optimizer.values().copy()
        context.barrier()
        optimizer.strategy.add(np.array([0, 1 + context.rank]), np.array([1, 5], "f4"))
        context.barrier()
        assert (optimizer.values() - before)[:4] == pytest.approx([2, 5, 5, 0])

    run_program((0, 0), run)


def test_skipped_steps_are_counted_and_a_closed_optimizer_ends_its_loop(tmp_path, monkeypatch):
    def run(context):
        optimizer = build()
        epochs = optimizer.iterate_epochs(tmp_path / "data", 2, epochs=2)
        list(next(epochs))
        second = next(epochs)
        optimizer.close()
        with raises(ConfigError, match="closed"):
            next(iter(second))

    steps = []
    monkeypatch.setattr(phases, "note_step", lambda optimizer, lr, step: steps.append(step))
    run_program((0,), run)
    assert steps == [1, 2, 3]


def test_a_second_network_must_have_the_same_ranks():
    def run(context):
        other = build()
        fleet.init(context.comm.Split(context.rank))
        with raises(ConfigError, match="same ranks"):
            build(others={"critic": other})

    run_program((0, 0), run)


@pytest.mark.parametrize("counts", [(3, 0), (1, 3)])
def test_each_sample_has_the_same_weight(counts):
    def run(context):
        optimizer = build(lambda *parts: optim.SGD(*parts, momentum=0))
        count = counts[context.rank]
        total = count * (1 + context.rank)
        optimizer.model.parameters.gradients[...] = total / max(optimizer.loss_divisor(count), 1)
        optimizer.step(1, count=count)
        return -optimizer.values()[0]

    assert run_program((0, 0), run) == pytest.approx([np.average([1, 2], weights=counts)] * 2)


def test_a_strategy_knows_which_ranks_have_gpus(monkeypatch):
    def run(context, backends):
        model = nn.Model([nn.Dense(2)], (3,), fleet.create_ops("numpy"))
        sgd = optim.SGD(model.parameters, model.ops)
        model.ops.name = backends[context.rank]
        with raises(ConfigError, option="clip_norm"):  # before the strategy touches a device
            fleet.distributed_optimizer(sgd, model, clip_norm=-1)

    facts = []
    monkeypatch.setattr(AllReduce, "check", lambda options, run: facts.append(run))
    for backends in ("numpy", "cupy"), ("cupy", "cupy"):
        run_program((0, 0), partial(run, backends=backends))
        assert (facts[-1].host_memory, facts[-1].mixed) == (False, "numpy" in backends)


def test_the_normalization_is_checked_and_saved(tmp_path):
    def run(context):
        model = nn.Model([nn.Dense(2)], (3,), fleet.create_ops("numpy"))
        scaling = mpidl.Normalization(model, {"u": (3, 2)}, {"v": (-1, 5)})
        with raises(ShapeError):
            build(layers=[nn.Dense(4)], normalization=scaling)
        sgd = optim.SGD(model.parameters, model.ops)
        optimizer = fleet.distributed_optimizer(sgd, model, normalization=scaling)
        return optimizer.save(tmp_path), model.forward(np.ones((1, 3), "f4"))[0]

    path, outputs = run_program((0, 0), run)[0]
    assert mpidl.load_model(path)(np.full((1, 3), 5.0)) == pytest.approx(5 * outputs - 1)


def test_a_rank_without_samples_contributes_zeros_whatever_its_buffer_holds():
    def run(context):
        optimizer = build(lambda *parts: optim.SGD(*parts, momentum=0))
        for has_pass in False, True:
            optimizer.loss_divisor(context.rank)
            optimizer.model.parameters.gradients[...] = 0.5 if context.rank else np.nan
            if has_pass:
                optimizer.on_gradients_ready(0, optimizer.model.parameters.length)
            optimizer.step(1, count=context.rank)
        for settings, layers in ({}, [nn.BatchNorm()]), ({"strategy": "zero", "stage": 3}, []):
            fleet.init(**settings)
            with raises(ConfigError, match="has run none"):
                build(layers=layers).step(1, count=0)
        return optimizer.values()[0]

    assert run_program((0, 0), run) == [-2, -2]


def test_a_barrier_waits_for_all_ranks():
    def run(context):
        context.comm.job.sleep(context.rank)
        fleet.barrier_worker()
        return context.comm.job.now

    assert min(run_program((0, 0), run)) >= 1
