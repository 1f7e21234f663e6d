"""An evaluation equals NumPy and scikit-learn, for drawn data on any number of ranks."""

import math
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest

from mpidl.assembly.evaluate import CheckedReader, EpochAverage, evaluate, pass_size
from mpidl.assembly.inputs import Inputs
from mpidl.assembly.model_parallel import RankSamples, find_local_rows
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.cli.main import main
from mpidl.data import Reader, ShardWriter
from mpidl.data.storage.hdf5 import h5py
from mpidl.data.volumes import VolumeReader
from mpidl.errors import ConfigError, DataError, MpidlError
from mpidl.nn import Conv2D, CrossEntropy, Dense, Model
from mpidl.nn.losses import LOSSES
from mpidl.optim import RunState
from mpidl.parallel.sequence import divide_samples
from mpidl.step import EPOCH_MEAN
from mpidl.task import FieldSpec, InputSpec, TargetSpec
from mpidl.task.regression import Regression
from mpidl.task.spec import Tiles
from tests.support.raising import raises
from tests.support.tasks import X, case, classification
from tests.support.thread_ranks import ThreadGroup, on_ranks

sk = pytest.importorskip("sklearn.metrics")
SIZES = [(1, 3), (15, 1), (17, 2), (33, 5), (49, 3), (70, 7), (131, 4)]  # samples and ranks
MEAN = (5.0, -1.0, 0.0)
STD = (2.0, 1.0, 0.5)


@pytest.fixture
def small_batches(monkeypatch):
    """Cut even the smallest model's data into several batches."""
    monkeypatch.setattr("mpidl.assembly.evaluate.SHORT_PASS_SAMPLES", 1)


def build_model(outputs, batch=64):
    ops = NumpyOps()
    ops.pass_samples = batch
    model = Model([Dense(outputs)], (4,), ops)
    model.parameters.initialize(0)
    return model


def draw_classes(rng, x):
    """Return the labels, of which two never occur, the task, its loss and the expected results."""
    logits = build_model(6).forward(x)[0].astype(float)
    predicted = logits.argmax(axis=1)
    y = np.where(rng.random(len(x)) < 0.5, predicted, 1) % 4
    losses = np.log(np.exp(logits).sum(axis=1)) - logits[np.arange(len(x)), y]
    expected = {
        "loss": losses.mean(),
        "accuracy": np.mean(y == predicted),
        "top_2": (np.argsort(-logits)[:, :2] == y[:, None]).any(axis=1).mean(),
        "macro_f1": sk.f1_score(y, predicted, average="macro"),
    }
    return y, partial(classification, 6, 2), CrossEntropy, expected


def draw_values(rng, x):
    """Like `draw_classes`, with missing targets, which the training data did not have."""
    y = rng.normal(MEAN, STD, (len(x), 3))
    y[1:][rng.random(y[1:].shape) < 0.3] = np.nan
    errors = build_model(3).forward(x)[0] * np.array(STD) + MEAN - y
    expected = {
        "loss": np.nanmean((errors / STD) ** 2),
        "rmse": np.nanmean(errors**2) ** 0.5,
        "mae": np.nanmean(abs(errors)),
    }
    spec = InputSpec("regression", X, TargetSpec((FieldSpec("y", (3,), MEAN, STD),), shape=(3,)))
    return y, partial(Regression, Regression.Options(), spec), LOSSES["mse"], expected


class Samples:
    def __init__(self, **arrays):
        self._arrays = arrays

    def __len__(self):
        return len(self._arrays["x"])

    def read(self, low, high):
        return {name: array[low:high] for name, array in self._arrays.items()}


@pytest.mark.parametrize("draw", [draw_classes, draw_values])
@pytest.mark.parametrize(("count", "size"), SIZES)
@pytest.mark.parametrize("short_pass", [1, 32, 8192])
def test_each_sample_counts_once(count, size, draw, short_pass, tmp_path, monkeypatch):
    monkeypatch.setattr("mpidl.assembly.evaluate.SHORT_PASS_SAMPLES", short_pass)
    rng = np.random.default_rng(count)
    x = rng.normal(size=(count, 4)).astype("f4")
    y, make_task, make_loss, expected = draw(rng, x)
    with ShardWriter(tmp_path / "data", missing=True) as writer:
        writer.append(x=x, y=y)
    seen = []

    def run(context):
        task = make_task()
        model = build_model(task.output_sizes[0], [64, 5, 8][context.rank % 3])  # unequal devices
        model.runtime.key = 1, 2, 3

        def on_batch(start, scored):
            np.testing.assert_array_equal(scored.targets, y[start : start + scored.count])
            assert model.runtime.key == (0, -1, start)
            seen.extend(range(start, start + scored.count))

        with Reader(tmp_path / "data") as reader:
            arguments = model, make_loss(model.ops), Inputs(task, model), reader, context
            result = evaluate(*arguments, on_batch=on_batch)
        assert model.runtime.key == (1, 2, 3) and result.samples == count
        assert {name: result.record()[name] for name in expected} == pytest.approx(expected, 1e-5)
        assert result.score == result.metrics.get("accuracy", -result.loss)

    on_ranks(size, run)
    assert sorted(seen) == list(range(count))


@pytest.mark.parametrize(("count", "size"), SIZES)
@pytest.mark.parametrize("reason", ["always_collective", "gathers_in_passes"])
def test_ranks_whose_passes_communicate_run_equally_many(count, size, reason, rng, monkeypatch):
    x = rng.normal(size=(count, 4)).astype("f4")
    y, make_task, make_loss, expected = draw_classes(rng, x)
    owner = Model if reason == "always_collective" else type(build_model(6).parameters)
    monkeypatch.setattr(owner, reason, property(lambda _: True, lambda *_: None), raising=False)

    def run(context):
        model = build_model(6)
        passes = []
        model.forward = lambda x: passes.append(len(x)) or Model.forward(model, x)
        arguments = model, make_loss(model.ops), Inputs(make_task(), model), Samples(x=x, y=y)
        assert evaluate(*arguments, context).loss == pytest.approx(expected["loss"], 1e-5)
        assert len(passes) == math.ceil(count / 16 / size) and all(passes)
        assert sum(context.comm.allgather(sum(passes) - len(passes))) == count - math.ceil(
            count / 16
        )
        passes.clear()
        assert evaluate(*arguments, context, only=-1).samples == 0
        assert passes[0] == count % 16

    on_ranks(size, run)


def test_missing_inputs_are_rejected_or_filled(tmp_path):
    with ShardWriter(tmp_path / "data", missing=True) as writer:
        writer.append(x=[[1.0], [np.nan], [5.0]])
    with Reader(tmp_path / "data") as reader:
        checked = CheckedReader(reader, {"x": [7.0]})
        checked.masked = ["x"]
        assert [a.tolist() for a in checked.read(1, 3).values()] == [[[7], [5]], [[1], [0]]]
        with pytest.raises(DataError):
            CheckedReader(reader, {}).read(1, 3)


@pytest.mark.parametrize("limit", [0, 1, 5])
@pytest.mark.parametrize("kind", ["cpu", "gpu", "model-parallel", "lockstep"])
@pytest.mark.usefixtures("small_batches")
def test_only_an_independent_gpu_splits_large_batches(limit, kind, rng, context, monkeypatch):
    def forward(batch):
        assert len(batch)
        events.append(len(batch))
        if len(batch) > limit:
            raise MemoryError("Out of memory allocating 512 bytes")
        return model.forward(batch)

    x = rng.normal(size=(23, 4)).astype("f4")
    y, make_task, make_loss, expected = draw_classes(rng, x)
    model = build_model(6)
    events = []
    model.ops.memory = (kind != "cpu") << 40
    model.ops.trim_memory = lambda: events.append("freed")
    model.ops.is_memory_tight = lambda: False
    through = SimpleNamespace(forward=forward, output_shape=(6,))
    if kind == "model-parallel":
        through.division = SimpleNamespace(context=context)
    monkeypatch.setattr(Model, "always_collective", property(lambda _: kind == "lockstep"), False)
    arguments = model, make_loss(model.ops), Inputs(make_task(), model), Samples(x=x, y=y)
    starts = []
    run = partial(evaluate, *arguments, context, through, on_batch=lambda n, _: starts.append(n))
    if limit and kind == "gpu":
        assert run().record() == pytest.approx(expected | {"samples": 23}, 1e-5)
        assert starts == list(range(0, 23, min(limit, 4)))
        assert events[:5] == [16, "freed", 8, "freed", 4] and events[-1] != "freed"
    else:
        with pytest.raises(MpidlError, match="memory"):
            run()


class CustomDense(Dense):
    """A user's layer, whose outputs might depend on the rest of the batch."""


class CustomLoss(CrossEntropy):
    """A user's loss, which might depend on how the samples are batched."""


@pytest.mark.parametrize(
    ("layers", "make_loss", "largest"),
    [
        (lambda: [Dense(64), Dense(6)], CrossEntropy, 3000),
        (lambda: [Dense(8192), Dense(6)], CrossEntropy, 256),  # 16 MiB of activations
        (lambda: [Dense(1024), Dense(2048), Dense(6)], CrossEntropy, 128),  # 2**30 FLOPs
        (lambda: [CustomDense(6)], CrossEntropy, 47),
        (lambda: [Dense(6)], CustomLoss, 47),
    ],
)
def test_only_cheap_built_in_passes_are_joined(layers, make_loss, largest, rng, context):
    x, y = rng.normal(size=(3000, 4)).astype("f4"), rng.integers(0, 6, 3000)
    model = Model(layers(), (4,), NumpyOps())
    model.parameters.initialize(0)
    counts = []
    arguments = model, make_loss(model.ops), Inputs(classification(6, 2), model), Samples(x=x, y=y)
    result = evaluate(*arguments, context, on_batch=lambda _, scored: counts.append(scored.count))
    assert max(counts) == largest and sum(counts) == 3000
    assert result.metrics["accuracy"] == np.mean(model.forward(x)[0].argmax(axis=1) == y)


def test_a_pass_is_the_largest_that_fits(monkeypatch):
    model = build_model(6)
    sample_bytes = 4 * (4 + 6 + 6)  # the input, the output and the layer's activation
    for samples in (0.5, 1, 1.99, 2, 7.99, 8, 64, 1000):
        model.ops.pass_bytes = samples * sample_bytes
        assert pass_size(model, model) == 2 ** int(np.log2(np.clip(samples, 1, 64)))
    model.ops.pass_bytes = 16 * sample_bytes
    for pieces, expected in [(3, 48), (5, 64)]:  # the micro-batches of a pipeline
        assert pass_size(model, SimpleNamespace(output_shape=(6,), pieces=pieces)) == expected
    # A module's intermediate values count too, except in batches that validation has run.
    for created, validated, expected in [(22, 0, 8), (23, 0, 4), (999, 0, 1), (999, 4, 4)]:
        call = SimpleNamespace(created=created, validation_samples=validated)
        modules = {model: {"module": SimpleNamespace(recalled=call)}}
        monkeypatch.setattr("mpidl.assembly.evaluate.modules_of", modules.get)
        assert pass_size(model, model) == expected


@pytest.mark.parametrize("kind", ["classification", "regression"])
def test_epoch_averages_are_weighted_and_outlast_restarts(kind, rng):
    task = case(kind, 1, 0)[0]
    average = EpochAverage(task)
    assert average.seen.samples == 0
    average.load_state(RunState())
    assert average.seen.samples == 0 and not average.epoch_means()
    for step in range(60):
        if step % 5 == 0:
            sums = np.zeros(6)
        count = int(rng.choice([0, 1, 3, 8]))
        batch = (count * rng.random(5)).tolist()
        sums += [*batch, count]
        terms = {"a": (batch[2], batch[3]), f"{EPOCH_MEAN}b": (batch[4], count)} if count else None
        average.add(*batch[:2], count, first=step % 5 == 0, terms=terms)
        if rng.random() < 0.5:
            state = average.state()
            average = EpochAverage(task)
            average.load_state(state)
        seen = average.seen
        assert seen.samples == sums[5]
        if not seen.samples:
            assert math.isnan(seen.loss)
            continue
        loss, accuracy, a, weight, b, _ = sums / sums[5]
        expected = {"accuracy": accuracy} if task.counts_correct else {"a": a / weight, "b": b}
        assert seen.metrics == pytest.approx(expected) and seen.loss == pytest.approx(loss)
        assert task.counts_correct or average.epoch_means() == pytest.approx({"b": b})


def test_a_full_gpu_counts_no_batch_twice_and_gets_its_memory_back(rng, context):
    def on_batch(start, scored):
        if scored.count > 8:
            raise MemoryError("Out of memory allocating 512 bytes")

    x = rng.normal(size=(23, 4)).astype("f4")
    y, make_task, make_loss, expected = draw_classes(rng, x)
    model = build_model(6)
    model.ops.memory = 1 << 40
    model.ops.is_memory_tight = lambda: is_tight
    loss = make_loss(model.ops)
    run = partial(evaluate, model, loss, Inputs(make_task(), model), Samples(x=x, y=y), context)
    is_tight = True
    assert run(on_batch=on_batch).record() == pytest.approx(expected | {"samples": 23}, 1e-5)
    assert not loss.workspace._buffers and loss.runtime is model.runtime
    is_tight = False
    run()
    allocations = model.ops.allocations
    is_tight = True
    run()  # the workspaces have not grown, so they stay
    assert model.ops.allocations == allocations


def build_map_model(shape, batch=64):
    """Return a model that doubles each pixel."""
    model = Model([Conv2D(1, 1, bias=False)], shape, build_model(1, batch).ops)
    model.parameters.values[:] = 2
    return model


def build_map_task(shape, **options):
    x, y = ((FieldSpec(name, shape),) for name in "xy")
    spec = InputSpec("regression", x, TargetSpec(y, shape=shape), **options)
    return Regression(Regression.Options(), spec)


def build_loss(name, ops):
    if name in LOSSES:
        return LOSSES[name](ops)
    torch = pytest.importorskip("torch")
    from mpidl.adapter.loss import TorchLoss

    return TorchLoss(ops, torch.nn.functional.mse_loss, name)


@pytest.mark.parametrize("loss", ["mse", "relative_l2", "pytorch"])
@pytest.mark.parametrize("size", [2, 3])
def test_ranks_that_share_each_sample_give_the_whole_result(size, loss, rng, monkeypatch):
    monkeypatch.setattr("mpidl.comm.activity.numbers_in_world", lambda _: list(range(size)))
    x, y = rng.normal(size=(2, 19, 6, 5, 1)).astype("f4")
    squares = (2 * x - y) ** 2
    relative = np.sqrt(squares.sum((1, 2, 3)) / (y**2).sum((1, 2, 3))).mean()
    expected = {"loss": squares.mean(), "rmse": squares.mean() ** 0.5, "samples": 19}
    expected["relative_l2"] = relative
    if loss == "relative_l2":
        expected["loss"] = relative

    def run(context):
        model = build_map_model(x.shape[1:], [64, 5, 8][context.rank])
        divided = divide_samples(model.layers, x.shape[1:], ThreadGroup(context))
        division = SimpleNamespace(context=context, samples=replace(divided, layers=model.layers))
        through = SimpleNamespace(forward=model.forward, output_shape=(6, 5, 1), division=division)
        task = build_map_task(x.shape[1:])
        inputs = Inputs(task, model, find_local_rows(task, RankSamples(model, division)))
        local = np.split(np.array([x, y]), size, axis=2)[context.rank].copy()
        arguments = model, build_loss(loss, model.ops), inputs, Samples(x=local[0], y=local[1])
        record = evaluate(*arguments, context.alone(), through).record()
        assert {name: record[name] for name in expected} == pytest.approx(expected, 1e-4)

    on_ranks(size, run)


def test_samples_of_varying_size_are_evaluated_whole(rng, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "maps").mkdir()
    squares = []
    for number, shape in enumerate([(6, 5), (3, 9), (7, 2), (4, 4), (9, 8)]):
        x, y = rng.normal(size=(2, *shape, 1)).astype("f4")
        squares.append(np.ravel(2 * x - y) ** 2)
        with h5py.File(f"maps/{number}.h5", "w") as file:
            file.update(x=x, y=y)
    assert (
        main(["index", "maps", "--sample-per=file", "--feature=x", "--label=y", "--out=data"]) == 0
    )

    def run(context, loss="mse"):
        model = build_map_model((4, 4, 1))
        inputs = Inputs(build_map_task((6, 5, 1), tiles=Tiles((4, 4), 0)), model)
        with Reader("data") as reader:
            arguments = model, build_loss(loss, model.ops), inputs, VolumeReader(reader)
            result = evaluate(*arguments, context)
        assert result.metrics["rmse"] ** 2 == pytest.approx(np.concatenate(squares).mean(), 1e-5)
        return result.loss

    assert on_ranks(3, run) == pytest.approx([np.mean(list(map(np.mean, squares)))] * 3, 1e-5)
    monkeypatch.setattr(
        Model, "always_collective", property(lambda _: True, lambda *_: None), False
    )
    weighted = on_ranks(1, partial(run, loss="pytorch"))
    assert weighted == pytest.approx([np.concatenate(squares).mean()], 1e-5)
    with raises(ConfigError, setting="data.tile"):
        on_ranks(2, run)


def test_a_loss_that_needs_all_targets_rejects_missing_ones(rng, tmp_path, context):
    x = rng.normal(size=(9, 4)).astype("f4")
    y, make_task, *_ = draw_values(rng, x)
    with ShardWriter(tmp_path / "data", missing=True) as writer:
        writer.append(x=x, y=y)
    model = build_model(3)
    loss = LOSSES["mse"](model.ops)
    loss.leaves_out = False
    with Reader(tmp_path / "data") as reader, raises(DataError, "'y'"):
        evaluate(model, loss, Inputs(make_task(), model), reader, context)


def test_a_rank_reads_with_its_own_cores(tmp_path, context, monkeypatch):
    with ShardWriter(tmp_path / "data") as writer:
        writer.append(x=[[1.0]])
    counts = []
    with Reader(tmp_path / "data") as reader:
        arrays = reader.read([(0, 1)])
        monkeypatch.setattr(reader, "read", lambda _, threads: counts.append(threads) or arrays)
        monkeypatch.setattr(reader, "context", replace(context, threads=1001))
        for given in (None, replace(context, threads=1002)):
            CheckedReader(reader, {}, given).read(0, 1)
    assert counts == [1001, 1002]
