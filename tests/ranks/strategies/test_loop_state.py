"""What programs add to `iterate_epochs` survives stops, kills and other rank counts."""

import gc
import shutil
import signal
import weakref
from contextlib import contextmanager, suppress
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl import checkpoint, fleet, nn, optim
from mpidl.errors import CheckpointError, ConfigError
from mpidl.optim.schedules import LearningRate, Plateau
from tests.support.raising import raises
from tests.support.strategies.devices import fresh_gpus
from tests.support.strategies.fine_tuning import FineTuning, X, Y, at_event, write_samples
from tests.support.strategies.stops import restart  # noqa: F401

pytestmark = [pytest.mark.mpi, pytest.mark.ci]  # the core has them on thread ranks


@pytest.fixture(autouse=True)
def _in_shared_folder(context, tmp_path, monkeypatch):
    monkeypatch.chdir(context.bcast_object(str(tmp_path), str))
    write_samples()
    fleet.init(comm=context)
    gc.collect()
    gc.freeze()  # which makes the collections of a test cheap
    yield
    fleet.init(comm=context)


@pytest.fixture
def read_log(capsys):
    return lambda: "".join(mpidl.init().allgather_object(capsys.readouterr().err, str))


@contextmanager
def first_ranks(context, size):
    """Yield a communicator on the first ranks, and None on the others."""
    comm = context.comm.Split(context.rank < size)
    yield comm if context.rank < size else None
    comm.Free()
    gc.collect()  # releases the folder's lock
    context.barrier()


def interrupt(loop, comm, event, is_killed):
    """Stop a loop by a signal, or leave its folder as a kill at that event would."""
    if not is_killed:
        with suppress(SystemExit):
            loop.run("run", at_event(event, lambda: signal.raise_signal(signal.SIGUSR1)), comm)
        return

    def copy():
        shutil.copytree("run", "killed", ignore=shutil.ignore_patterns("*lock*"))
        signal.raise_signal(signal.SIGUSR1)  # only to save time

    with suppress(SystemExit):
        loop.run("run", at_event(event, copy), comm)
    gc.collect()
    comm.Barrier()
    if not comm.rank and Path("killed").exists():
        shutil.rmtree("run")
        Path("killed").rename("run")


@pytest.mark.ranks(3)
@pytest.mark.slow
@pytest.mark.ci("2", "3", "4")
@pytest.mark.parametrize("seed", range(200))
def test_a_drawn_loop_loses_nothing(seed, context, restart):
    loop, rng = FineTuning(seed), np.random.default_rng([seed, 1])
    fewest = {"robust": 3, "parameter_server": 2, "one_sided_server": 2}.get(loop.strategy, 1)
    sizes = rng.integers(fewest, 4, 4).tolist()
    if rng.random() < 0.6:
        sizes = [max(sizes)] * 4
    Path("run").mkdir(exist_ok=True)
    for size in sizes[:-1]:
        event, is_killed = rng.integers(22), rng.random() < 0.5
        with first_ranks(context, size) as comm:
            if comm:
                interrupt(loop, comm, event, is_killed)
        restart()
    with first_ranks(context, sizes[-1]) as comm:
        if not comm:
            return
        values = loop.run("run", comm=comm)
        if loop.is_synchronous and len(set(sizes)) == 1:
            assert values.get("errors") == loop.run("whole", comm=comm).get("errors"), loop
            assert loop.read_results("run") == loop.read_results("whole"), loop
    count = len(values["epochs"]) if values.get("stopped") else loop.epochs
    assert values["epochs"] == list(range(count)), loop
    assert len(values["errors"]) == count if context.is_root else True


def build(backend="numpy", kind=optim.Adam, **others):
    model = nn.Model([nn.Dense(2), nn.Dense(1)], (3,), fleet.create_ops(backend))
    model.parameters.initialize(len(others))
    return fleet.distributed_optimizer(kind(model.parameters, model.ops), model, others=others)


def learn(optimizer, batch):
    outputs, backward = optimizer.model.forward(batch.arrays["x"], train=True)
    divisor = optimizer.loss_divisor(batch.count)
    result = nn.MSELoss(optimizer.model.ops)(outputs, batch.arrays["y"], divisor)
    backward(result.gradient, optimizer.on_gradients_ready)
    return optimizer.step(0.02, count=batch.count)


def train(*optimizers, epochs=1, folder="run", after=lambda values: None, **arguments):
    for epoch in optimizers[0].iterate_epochs(
        "data", 12, epochs=epochs, folder=folder, **arguments
    ):
        assert len(epoch) == 4
        for _, batch in epoch:
            for optimizer in optimizers:
                learn(optimizer, batch)
        after(epoch.values)
    return optimizers[0].loop_values


def test_a_programs_save_keeps_the_values(read_log):
    with build() as optimizer:
        values = train(optimizer, after=lambda values: values.update(best=1, epoch=0))
        values["open"] = object()
        with raises(ConfigError, match="open cannot be saved"):
            optimizer.save("run")
        del values["open"]
        optimizer.save(Path("run").absolute(), epoch=7)
        assert train(optimizer, folder=None) == {}
    with build() as optimizer:
        assert optimizer.resume("run").values == {"epoch": 7}
        assert optimizer.loop_values == {"best": 1, "epoch": 7}
        optimizer.loop_values["best"] = 2
        with raises(CheckpointError, match="saved with seed=0"):
            train(optimizer, seed=1)
        optimizer.resume("run")
        optimizer.loop_values["best"] = 2
        assert train(optimizer, seed=1, accept_changes=True) == {"best": 2, "epoch": 7}
        assert read_log().count("saved with seed=0") == 1
        assert not optimizer.resume("new") and optimizer.loop_values == {}
        optimizer.resume("run")
        assert train(optimizer, folder=None) == {}


def test_rank_0_keeps_its_values_on_other_rank_counts(context, read_log):
    def update(values):
        values["each"] = values.get("each", 0) + 1 + context.rank
        if context.is_root:
            values["first"] = values.get("first", 0) + 1

    for epochs, size in enumerate([1, 2, 2, 1], 1):
        with first_ranks(context, size) as comm:
            if comm:
                fleet.init(comm=comm)
                with build() as optimizer:
                    values = train(optimizer, epochs=epochs, after=update)
    log = read_log()
    assert "first" not in log and "only rank 0 gets its 'each'" in log
    assert not context.is_root or values == {"first": 4, "each": 4}


def test_a_schedule_survives_two_restarts_between_its_updates():
    schedule = Plateau(LearningRate(1.0, 1), Plateau.Options(patience=0))
    for error in (1, 2):
        schedule.observe(error)
    schedule.load_state(state := schedule.state())
    with build() as optimizer:
        train(optimizer, after=lambda values: values.update(schedule=state))
    for _ in range(2):
        with build() as optimizer:
            optimizer.resume("run")
            schedule = Plateau(LearningRate(1.0, 1))
            schedule.load_state(optimizer.loop_values["schedule"])
            assert schedule.at(0) == 0.1
            optimizer.save("run")


@pytest.mark.ci
def test_device_arrays_return_to_the_device():
    with fresh_gpus("devices=8,seed=7"):
        with build("cupy") as optimizer:
            ops = optimizer.model.ops
            best = [ops.to_device(X), ops.to_device(X).sum()]
            train(optimizer, after=lambda values: values.update(best=best))
        with build("cupy") as optimizer:
            for restored, saved in zip(train(optimizer)["best"], best, strict=True):
                assert type(restored) is type(saved) and restored.shape == saved.shape
                np.testing.assert_array_equal(ops.to_host(restored), ops.to_host(saved))


def test_networks_resume_from_one_save(context, read_log):
    fleet.init("local_sgd", steps=3, recipe=False)
    with build(kind=optim.SGD) as second, build(head=second) as first:
        weights = []
        train(first, second, epochs=3, after=lambda _: weights.append(second.values().tobytes()))
    assert context.comm.allgather(weights) == [weights] * 2 and "warning" not in read_log()
    np.testing.assert_allclose(mpidl.load_model("run/head")(X), second.model.forward(X)[0], 1e-5)
    newest, older = checkpoint.list_checkpoints(Path("run/head"))
    context.barrier()
    context.on_root(lambda: newest.write_bytes(older.read_bytes()), "mixing", int)
    with build(kind=optim.SGD) as second, build(head=second) as first:
        assert first.resume("run").step == 8 and second.values().tobytes() == weights[1]
    with build() as second, build(tail=second) as first:
        with raises(CheckpointError, match="no network 'tail'"):
            train(first, second)
        train(first, second, accept_changes=True)
    log = read_log()
    assert "no network 'tail'" in log and "with the network 'head'" in log


@pytest.mark.ranks(1)
@pytest.mark.parametrize("target", ["run", "run/one.h5"])
def test_a_kill_at_any_renaming_leaves_one_save(target, monkeypatch):
    replace, copies = Path.replace, []

    def copy_first(path, final):
        if Path(final).suffix == ".h5":
            copies.append(f"copy{len(copies)}")
            shutil.copytree("run", copies[-1], ignore=shutil.ignore_patterns("*lock*"))
        return replace(path, final)

    with build() as second, build(head=second) as first:
        with monkeypatch.context() as patch:
            for value, step in enumerate([1, 1, 2]):
                first.values()[0] = second.values()[0] = value
                first.save(target, step)
                patch.setattr(Path, "replace", copy_first)
        for copy, value in zip(copies, [0, 0, 1, 1, 1, 2], strict=True):
            resumed = first.resume(target.replace("run", copy))
            assert first.values()[0] == second.values()[0] == value
            if target == "run":
                assert checkpoint.find(Path(copy, "head")).name.startswith(resumed.path.stem)
            first.save(target.replace("run", copy), 3)
            assert first.resume(resumed.path) and not list(Path(copy).rglob("*pending*"))


@pytest.mark.parametrize("is_plain", [False, True])
def test_an_optimizer_that_is_not_saved_stops_the_loop(is_plain):
    def run(**arguments):
        if is_plain:
            train(first, epochs=2, after=lambda _: second.optimizer.step(0.0), **arguments)
        else:
            train(first, second, epochs=2, **arguments)

    with build() as first, build() as second:
        with pytest.raises(ConfigError, match=r'others=.*ignore=\["Adam"\]'):
            run()
        assert not list(Path().glob("run/*.h5")) and first.optimizer.count == (4 if is_plain else 2)
        run(folder=None)
        run(ignore=["Adam"])
        assert first.resume("run").step == 8


def test_invalid_networks_are_rejected_at_once():
    with build() as second:
        for others in ({"code": second}, {"a": second.optimizer}, {"a": second, "b": second}):
            with raises(ConfigError, option="others"):
                build(**others)
        fleet.init("parameter_server")
        with raises(ConfigError, option="others", match="parameter_server"):
            build(head=second)


def test_only_changed_data_need_consent(context, read_log):
    with build() as optimizer:
        train(optimizer)
        with mpidl.data.ShardWriter("data", overwrite=True) as writer:
            writer.append(x=X[context.rank :: 2], y=Y[context.rank :: 2])
        train(optimizer)
        assert "warning" not in read_log()
        write_samples(factor=1.001)
        with raises(CheckpointError, match="of 'y' differs"):
            train(optimizer)
        train(optimizer, accept_changes=True)
        assert read_log().count("of 'y' differs") == 1


@pytest.mark.parametrize(("asks", "saved"), [(False, 4), (True, 1)])
def test_a_break_in_the_step_of_a_stop(asks, saved):
    fleet.init()
    with build() as optimizer:
        with pytest.raises(SystemExit):
            for epoch in optimizer.iterate_epochs("data", 12, epochs=2, folder="run"):
                for _, batch in epoch:
                    signal.raise_signal(signal.SIGUSR1)
                    sums = learn(optimizer, batch)
                    if not asks or sums.stop:
                        break
        assert optimizer.resume("run").step == saved


@pytest.mark.ranks(3)
@pytest.mark.core("options1")
@pytest.mark.ci
@pytest.mark.parametrize(
    "options", [{}, {"staleness": 0}, {"staleness": 1}, {"overlap": True}, {"servers": 2}]
)
def test_a_server_uses_up_a_skipped_step(options, context):
    fleet.init("parameter_server", **options)
    steps, taken = [], 0
    with build() as optimizer:
        for epoch in optimizer.iterate_epochs("data", 6, epochs=2):
            for step, batch in epoch:
                steps.append(step)
                assert len(steps) < 99
                if step != 3 and (step + context.rank) % 4:
                    taken += bool(learn(optimizer, batch))
        assert optimizer.report()["applied"] == context.comm.allreduce(taken)
    assert sorted(context.comm.allreduce(steps)) == sorted([*range(16)] * fleet.worker_num())


@pytest.mark.parametrize(
    "options", [{"strategy": "gossip"}, {"strategy": "local_sgd"}, {"compression": "topk"}]
)
def test_a_loop_gets_the_recipe(options, read_log):
    def fit(**more):
        fleet.init(**options, **more)
        with build() as optimizer:
            train(optimizer, epochs=5, folder=None)
        return optimizer.values().tobytes(), read_log()

    plain, _ = fit(recipe=False)
    values, log = fit()
    steps = int(20 * fleet.ranks.chosen()._recipe_warmup)
    assert values == fit(recipe=True, warmup_steps=steps)[0]
    assert log.count("\n") == log.count("Adam's learning rate") == ("strategy" in options)
    assert values != plain


def test_a_dropped_optimizer_needs_no_garbage_collection():
    second = build()
    first = build(head=second)
    train(first, second)
    references = [weakref.ref(kept._loop_network._resources) for kept in (first, second)]
    del first, second
    assert not any(reference() for reference in references)
