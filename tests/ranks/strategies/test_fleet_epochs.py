"""`iterate_epochs` means the same under every strategy, and other loops get warnings."""

import signal
from contextlib import closing, nullcontext
from pathlib import Path

import numpy as np
import pytest

from mpidl import data, fleet, nn, optim
from mpidl.errors import CheckpointError, ConfigError
from mpidl.fleet.stopping import stops
from mpidl.sync import STRATEGIES
from tests.support.raising import raises
from tests.support.strategies.devices import fresh_gpus
from tests.support.strategies.stops import forget_signals, restart  # noqa: F401

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(3), pytest.mark.slow]
ASYNCHRONOUS = ["hogwild", "async_gossip", "parameter_server", "one_sided_server"]
SYNCHRONOUS = [name for name in STRATEGIES if name not in ASYNCHRONOUS]
SAMPLES = 67  # with batches of 6, the last one leaves two ranks empty
X = np.linspace(-1, 1, SAMPLES, dtype="f4")[:, None]


@pytest.fixture(autouse=True)
def _in_shared_folder(context, tmp_path, tmp_path_factory, monkeypatch):
    samples = context.bcast_object(tmp_path_factory.getbasetemp() / "line-samples", Path)
    if not context.bcast_object(samples.exists(), bool):
        with data.ShardWriter(samples) as writer:
            if context.is_root:
                writer.append(x=X, y=2 * X + 1)
    if context.is_root:
        (tmp_path / "data").symlink_to(samples)
    monkeypatch.chdir(context.bcast_object(str(tmp_path), str))
    yield
    context.barrier()


def build(name, backend="numpy", **options):
    fleet.init(name, **options)
    model = nn.Model([nn.Dense(8), nn.Dropout(0.05), nn.Dense(1)], (1,), fleet.create_ops(backend))
    return fleet.distributed_optimizer(optim.Adam(model.parameters, model.ops), model)


def learn(optimizer, x, lr=0.02):
    outputs, backward = optimizer.model.forward(x, train=True)
    result = nn.MSELoss(optimizer.model.ops)(outputs, 2 * x + 1, optimizer.loss_divisor(len(x)))
    backward(result.gradient, optimizer.on_gradients_ready)
    optimizer.step(lr, loss=result.total, count=len(x))


def train(optimizer, after_step=lambda step: False, **arguments):
    """Return the epoch, the number and the samples of each step of this rank."""
    taken = []
    try:
        for epoch in optimizer.iterate_epochs("data", 6, **arguments):
            for step, batch in epoch:
                learn(optimizer, batch.arrays["x"], 0.05 * (1 - step / epoch.total_steps))
                taken.append((epoch.number, step, batch.samples.tolist()))
                if after_step(step):
                    break
            else:
                assert len(set(gather(optimizer, [weights(optimizer).tobytes()]))) == 1
            assert epoch.values.get("step", 0) == epoch.number
            epoch.values["step"] = epoch.number + (not stops.agreed)
    except SystemExit:
        optimizer.close()
        raise
    optimizer.close()
    return taken


def weights(optimizer):
    return np.array(optimizer.model.ops.to_host(optimizer.values()))


def gather(optimizer, items):
    return [item for part in optimizer.context.comm.allgather(items) for item in part]


def assert_fits(optimizer):
    outputs = optimizer.model.ops.to_host(optimizer.model.forward(X)[0])
    np.testing.assert_allclose(outputs, 2 * X + 1, atol=0.4)


def newest_step():
    return int(max(Path("run").glob("step-*.h5")).stem.removeprefix("step-"))


VARIANTS = [
    *(pytest.param(name, {}, id=name) for name in STRATEGIES),
    ("zero", {"stage": 3}),
    ("parameter_server", {"staleness": 0}),
    ("parameter_server", {"overlap": True}),
    ("parameter_server", {"servers": 2}),
    ("one_sided_server", {"staleness": 1, "overlap": True}),
]


@pytest.mark.core("parameter_server")
@pytest.mark.ci(*SYNCHRONOUS, "hogwild", "async_gossip", "one_sided_server")
@pytest.mark.parametrize(("name", "options"), VARIANTS)
def test_the_steps_count_to_the_same_end(name, options, capsys):
    optimizer = build(name, **options)
    local = train(optimizer, steps=65)
    taken = gather(optimizer, local)
    expected = [(step // 12, step) for step in range(65) for _ in range(fleet.worker_num())]
    assert sorted(row[:2] for row in taken) == expected
    assert fleet.is_worker() or not local
    owned = gather(optimizer, {sample for *_, samples in local for sample in samples})
    assert len(owned) == len(set(owned))
    if name in SYNCHRONOUS or options.get("staleness") == 0:
        first = [sample for epoch, _, samples in taken if epoch == 0 for sample in samples]
        assert sorted(first) == list(range(SAMPLES))
    assert_fits(optimizer)
    assert "what to do" not in capsys.readouterr().err


@pytest.mark.ci
@pytest.mark.ranks(1, 3)
def test_it_equals_a_loop_over_a_loader(context):
    fed = build("allreduce")
    train(fed, epochs=2, seed=5)
    sampler = data.LaneSampler(SAMPLES, 6, comm=context, seed=5, order="blocks")
    with build("allreduce") as plain, closing(data.Loader(data.Reader("data"), sampler)) as loader:
        for epoch in range(2):
            for step, batch in enumerate(loader.epoch(epoch), 12 * epoch):
                learn(plain, batch.arrays["x"], 0.05 * (1 - step / 24))
    np.testing.assert_array_equal(weights(fed), weights(plain))


@pytest.mark.core("allreduce-False")
@pytest.mark.ci("local_sgd-True")
@pytest.mark.parametrize("breaks", [False, True])
@pytest.mark.parametrize("name", SYNCHRONOUS)
def test_a_stopped_loop_resumes_with_the_same_bits(name, breaks, context, restart):
    def interrupt(step):
        if step == 13 and context.rank == 1:
            signal.raise_signal(signal.SIGUSR1)
        return breaks and fleet.should_stop()

    with pytest.raises(SystemExit, match=str(fleet.STOPPED)):
        train(build(name), interrupt, epochs=2, folder="run")
    # The warmup of the recipe shifts the averages of local_sgd.
    assert newest_step() in ((19,) if name == "local_sgd" else (15, 16))
    restart()
    resumed, whole = build(name), build(name)
    rest = train(resumed, epochs=2, folder="run")
    assert rest == train(whole, epochs=2)[-len(rest) :]
    np.testing.assert_array_equal(weights(resumed), weights(whole))
    finished = build(name)
    assert not train(finished, epochs=2, folder="run")
    np.testing.assert_array_equal(weights(finished), weights(whole))


@pytest.mark.ci("parameter_server-2-numpy", "hogwild-0-numpy")
@pytest.mark.parametrize(("rank", "backend"), [(0, "numpy"), (2, "numpy"), (0, "cupy")])
@pytest.mark.parametrize("name", ASYNCHRONOUS)
def test_the_signal_of_one_rank_stops_all(name, rank, backend, context, restart):
    """The signal arrives before an epoch of 2,000 steps, which must not run to its end."""
    with data.ShardWriter("long") as writer:
        writer.append(x=np.resize(X, (4000, 1)), y=np.zeros(4000))
    with fresh_gpus("devices=8,seed=7") if backend == "cupy" else nullcontext():
        optimizer = build(name, backend)
        with pytest.raises(SystemExit, match=str(fleet.STOPPED)):
            for epoch in optimizer.iterate_epochs(
                "long", 6, epochs=1, folder="run", every_minutes=0
            ):
                if context.rank == rank:
                    signal.raise_signal(signal.SIGTERM)
                for _, batch in epoch:
                    learn(optimizer, batch.arrays["x"])
        optimizer.close()
        first = newest_step()
        assert first < 1900
        restart()
        steps = []
        with build(name, backend) as resumed:
            epochs = resumed.iterate_epochs("long", 6, steps=first + 60, folder="run")
            for epoch in epochs:
                np.testing.assert_allclose(weights(resumed), weights(optimizer), rtol=1e-5)
                for step, batch in epoch:
                    learn(resumed, batch.arrays["x"], 0.05 * (1 - (step - first) / 60))
                    steps.append(step)
        assert set(gather(resumed, steps)) == set(range(first, first + 60))
        assert_fits(resumed)


@pytest.mark.ci("one_sided_server")
@pytest.mark.parametrize("name", ["allreduce", *ASYNCHRONOUS])
def test_break_ends_the_epoch_on_all_ranks(name):
    with build(name) as optimizer:
        for epoch in optimizer.iterate_epochs("data", 6, epochs=3, folder="run"):
            for step, batch in epoch:
                assert step // 12 == epoch.number
                learn(optimizer, batch.arrays["x"])
                if name == "allreduce" or fleet.is_first_worker():
                    break
            assert gather(optimizer, [epoch.number]) == [epoch.number] * 3
    assert newest_step() == 36


@pytest.mark.ci("async_gossip-every_steps-5")
@pytest.mark.parametrize(("option", "value"), [("every_steps", 5), ("every_minutes", 1e-9)])
@pytest.mark.parametrize("name", ["allreduce", "async_gossip", "parameter_server"])
def test_it_saves_within_an_epoch(name, option, value):
    train(build(name), epochs=1, folder="run", **{option: value})
    saved = sorted(int(path.stem[5:]) for path in Path("run").glob("step-*.h5"))
    assert saved == [10 if option == "every_steps" else 11, 12]


@pytest.mark.ci
def test_invalid_loops_fail_on_all_ranks(context):
    train(build("allreduce"), steps=1, folder="run")
    with build("allreduce") as optimizer:
        for option, arguments in [
            ("epochs", {"steps": 3}),
            ("epochs", {"epochs": 1.5}),
            ("global_batch", {"global_batch": 2}),
            ("global_batch", {"global_batch": 68}),
            ("folder", {"every_steps": 2}),
            ("dataset", {"dataset": X}),
        ]:
            with raises(ConfigError, option=option):
                valid = {"dataset": "data", "global_batch": 6, "epochs": 1}
                optimizer.iterate_epochs(**valid | arguments)
        with raises(ConfigError, match="seed=1"):
            optimizer.iterate_epochs("data", 6, epochs=1, seed=context.rank)
        with raises(CheckpointError, match="global_batch=6"):
            next(optimizer.iterate_epochs("data", 9, epochs=1, folder="run"))
        with raises(ConfigError, match="must iterate"):
            list(optimizer.iterate_epochs("data", 6, epochs=2))


@pytest.mark.ci("parameter_server")
@pytest.mark.parametrize("name", ["allreduce", *ASYNCHRONOUS])
def test_a_loop_stops_for_its_rate_or_its_sampler(name, context):
    sampler = data.LaneSampler(SAMPLES, 3, comm=context)
    errors = ""
    with build(name) as optimizer, closing(data.Loader(data.Reader("data"), sampler)) as loader:
        try:
            for step in optimizer.iterate_steps(5):
                learn(optimizer, next(iter(loader.epoch(0))).arrays["x"], 0.01 * (1 - step / 5))
        except ConfigError as error:
            errors = error.what
    errors = context.comm.allreduce(errors)
    assert bool(errors) == (name in ASYNCHRONOUS)
    assert not errors or ("the sampler" if "server" in name else "negative") in errors


@pytest.mark.ci("zero-after", "async_gossip-between", "parameter_server-loaded")
@pytest.mark.parametrize("when", ["before", "after", "between", "loaded"])
@pytest.mark.parametrize("name", ["allreduce", "zero", "local_sgd", *ASYNCHRONOUS])
def test_a_change_of_the_weights_lasts_or_is_an_error(name, when, context):
    def change(*moments):
        if when in moments:
            optimizer.model.parameters.values[0] += 100

    def train():
        change("between", "loaded")
        if when == "loaded":
            optimizer.strategy.load_values(optimizer.model.parameters.values)
        for _ in optimizer.iterate_steps(3):
            change("before")
            learn(optimizer, X, 0.0)
            change("after")

    with build(name) as optimizer:
        is_rejected = False
        try:
            train()
        except ConfigError as error:
            is_rejected = "discard" in error.what
        is_rejected = context.comm.allreduce(is_rejected) > 0
    assert not is_rejected or (name in ASYNCHRONOUS and name != "hogwild" and when != "loaded")
    assert is_rejected or weights(optimizer)[0] > 50


@pytest.mark.ci
@pytest.mark.parametrize("stage", [1, 2])
def test_zero_keeps_clipped_weights_and_rejects_an_edit_of_sent_gradients(stage):
    found = []
    for name, options in ("allreduce", {}), ("zero", {"stage": stage}):
        with build(name, **options) as optimizer:
            values = optimizer.model.parameters.values
            for _ in range(20):
                learn(optimizer, X, 0.05)
                np.clip(values, -0.2, 0.2, out=values)
            found.append(values.copy())
            outputs, backward = optimizer.model.forward(X, train=True)
            backward(outputs, optimizer.on_gradients_ready)
            with raises(ConfigError, match="already sent") if options else nullcontext():
                optimizer.model.parameters.gradients *= 0.5
            optimizer.step(0.0, count=len(X))
    np.testing.assert_allclose(*found, atol=1e-6)


@pytest.mark.ci("True")
@pytest.mark.parametrize("listens", [True, False])
def test_a_server_borrows_only_default_handlers(listens, context):
    previous = signal.signal(signal.SIGUSR1, signal.SIG_DFL), signal.signal(signal.SIGTERM, print)
    try:
        with build("parameter_server") as optimizer:
            for _ in optimizer.iterate_steps(3):
                learn(optimizer, X)
                assert not (listens and fleet.should_stop())
            if fleet.is_server():
                assert signal.getsignal(signal.SIGTERM) is print
                signal.raise_signal(signal.SIGUSR1)
        assert stops.agreed == listens
        assert (signal.getsignal(signal.SIGUSR1) is signal.SIG_DFL) != listens
    finally:
        forget_signals()
        signal.signal(signal.SIGUSR1, previous[0] or signal.SIG_DFL)
        signal.signal(signal.SIGTERM, previous[1])
