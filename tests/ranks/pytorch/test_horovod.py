"""Horovod's semantics. Each rank computes the expected result alone, from all ranks' inputs."""

import gc
import json
import random
import threading
import time
from collections import Counter

import pytest

from mpidl.distributed import negotiation
from mpidl.errors import CheckpointError, CollectiveError, ConfigError

torch = pytest.importorskip("torch")
import mpidl.torch as hvd  # noqa: E402
from mpidl.torch.gradients.tracking import owner_of  # noqa: E402

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.ranks(2, 3),
    pytest.mark.default_device,
    pytest.mark.environments("host", "cuda", "rocm"),
]
REFERENCES = {
    hvd.Sum: lambda stack: stack.sum(0),
    hvd.Average: lambda stack: stack.sum(0) / len(stack),
    hvd.Min: lambda stack: stack.amin(0),
    hvd.Max: lambda stack: stack.amax(0),
    hvd.Product: lambda stack: stack.prod(0),
}


@pytest.fixture(scope="module", autouse=True)
def world():
    hvd.init()
    yield
    hvd.shutdown()


@pytest.fixture
def folder(tmp_path):
    return type(tmp_path)(hvd.broadcast_object(str(tmp_path)))


def draw(rank, *shape, dtype=torch.float64, seed=0):
    """Return small integers, which every dtype holds exactly."""
    generator = torch.Generator().manual_seed(100 * seed + rank)
    return torch.randint(-4, 5, shape, generator=generator).to(dtype)


def of_all(*shape, **options):
    return [draw(rank, *shape, **options) for rank in range(hvd.size())]


def assert_equal(actual, expected):
    assert (actual.dtype, actual.shape) == (expected.dtype, expected.shape)
    assert actual.tolist() == expected.tolist()


@pytest.mark.core("dtype3")
@pytest.mark.ci
@pytest.mark.parametrize("dtype", [torch.int32, torch.bfloat16, torch.float16, torch.float64])
def test_reductions_keep_their_dtype(dtype):
    for op, reference in REFERENCES.items():
        for shape in [(), (0, 2), (7, 2), (6, 3000)]:
            inputs = of_all(*shape, dtype=dtype)
            local = inputs[hvd.rank()]
            expected = reference(torch.stack(inputs).double()).to(dtype)
            torch.testing.assert_close(hvd.allreduce(local, op=op), expected)
            if shape:
                part = expected.tensor_split(hvd.size())[hvd.rank()]
                torch.testing.assert_close(hvd.reducescatter(local, op=op), part)
    inputs = of_all(6, dtype=dtype)
    scaled = torch.stack([(x.double() * 0.5).to(dtype) for x in inputs]).double().sum(0) * 1.5
    options = {"op": hvd.Sum, "prescale_factor": 0.5, "postscale_factor": 1.5}
    assert_equal(hvd.allreduce(inputs[hvd.rank()], **options), scaled.to(dtype))
    part = hvd.synchronize(hvd.reducescatter_async(inputs[hvd.rank()], **options))
    assert_equal(part, scaled.to(dtype).chunk(hvd.size())[hvd.rank()])


def test_a_float16_sum_overflows_to_infinity():
    assert hvd.allreduce(torch.tensor(6e4).half(), op=hvd.Sum).isinf()


@pytest.mark.parametrize("dtype", [torch.bool, torch.bfloat16, torch.complex64, torch.float8_e5m2])
def test_uneven_rows_of_any_dtype_are_copied(dtype):
    rank, ranks = hvd.rank(), range(hvd.size())
    inputs = [draw(r, 2, 3 * r, dtype=dtype).T for r in ranks]  # rank 0 has no rows
    assert hvd.allgather(inputs[rank]).tolist() == [row for x in inputs for row in x.tolist()]
    assert_equal(hvd.broadcast_(draw(rank, 2, 3, dtype=dtype).T, 1), inputs[1])
    rows, counts = hvd.synchronize(hvd.alltoall_async(inputs[rank], [rank] * len(ranks)))
    assert rows.tolist() == [row for r in ranks for row in inputs[r][rank * r :][:r].tolist()]
    assert_equal(counts, torch.tensor(ranks, dtype=torch.int32))


def test_gradients_equal_those_of_one_process():
    """Each case maps all ranks' inputs to one rank's output, with Horovod's extra factor."""
    size = hvd.size()
    cases = [
        (lambda x: hvd.allreduce(x, op=hvd.Sum, prescale_factor=3), lambda xs, r: 3 * sum(xs), 1),
        (hvd.allreduce, lambda xs, r: sum(xs) / size, 1),
        (lambda x: hvd.allgather(x[: hvd.rank()]), uneven_concatenation, 1 / size),
        (lambda x: hvd.allgather(x[0]), lambda xs, r: torch.stack([x[0] for x in xs]), 1 / size),
        (lambda x: hvd.broadcast(x, 1), lambda xs, r: xs[1], 1 / size),
        (lambda x: hvd.alltoall(x, [2] * size)[0], exchanged_pairs, 1),
        (lambda x: hvd.reducescatter(x, op=hvd.Sum), summed_part, size),
        (hvd.reducescatter, lambda xs, r: summed_part(xs, r) / size, size),
        (lambda x: sum(hvd.grouped_allreduce([x, x * x])), mean_with_squares, 1),
    ]
    for collective, reference, factor in cases:
        inputs = [x.requires_grad_() for x in of_all(7)]
        outputs = [reference(inputs, rank) for rank in range(size)]
        weights = [draw(rank, *y.shape, seed=1) for rank, y in enumerate(outputs)]
        loss = sum((y * w).sum() for y, w in zip(outputs, weights, strict=True))
        [expected] = torch.autograd.grad(loss, inputs[hvd.rank()], materialize_grads=True)
        local = inputs[hvd.rank()].detach().requires_grad_()
        output = collective(local)
        output.backward(weights[hvd.rank()])
        torch.testing.assert_close(output, outputs[hvd.rank()])
        torch.testing.assert_close(local.grad, expected * factor)


def uneven_concatenation(inputs, rank):
    return torch.cat([x[:index] for index, x in enumerate(inputs)])


def exchanged_pairs(inputs, rank):
    return torch.cat([x[2 * rank : 2 * rank + 2] for x in inputs])


def summed_part(inputs, rank):
    return sum(inputs).tensor_split(len(inputs))[rank]


def mean_with_squares(inputs, rank):
    return sum(x + x * x for x in inputs) / len(inputs)


@pytest.mark.ranks(3)
def test_roots_are_global_ranks_and_other_ranks_step_locally():
    pair = hvd.ProcessSet([2, 1])
    assert (pair.size(), pair.included()) == (None, hvd.rank() > 0)
    hvd.add_process_set(pair)
    weight = torch.nn.Parameter(torch.zeros(1))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weight], 1.0), process_set=pair)
    (weight * (1 + hvd.rank())).sum().backward()
    optimizer.step()
    assert weight.item() == (-2.5 if pair.included() else -1)
    for root in (1, 2) if pair.included() else ():
        state = {"rank": torch.tensor(hvd.rank())}
        assert hvd.broadcast(state["rank"], root, process_set=pair) == root
        assert hvd.broadcast_object(hvd.rank(), root, process_set=pair) == root
        hvd.broadcast_parameters(state, root, pair)
        assert state["rank"] == root
    with pytest.raises(ValueError, match="root_rank" if pair.included() else "group"):
        hvd.broadcast(weight, 0, process_set=pair)
    assert hvd.remove_process_set(pair)
    with pytest.raises(ConfigError) as raised:
        hvd.barrier(pair)
    assert isinstance(raised.value, ValueError)


@pytest.mark.parametrize("is_changed", [False, True])
def test_any_root_broadcasts_its_own_parameters_after_wrapping_the_optimizer(is_changed):
    model = torch.nn.Embedding.from_pretrained(draw(hvd.rank(), 4, 2), freeze=False)
    hvd.DistributedOptimizer(torch.optim.SGD(model.parameters()))
    if is_changed:
        model.weight.data.copy_(draw(hvd.rank(), 4, 2, seed=1))
    hvd.broadcast_parameters(model.state_dict(), root_rank=1)
    assert_equal(model.weight, draw(1, 4, 2, seed=int(is_changed)))


STARTS = {
    "allreduce": (lambda x, name: hvd.allreduce_async(x, name=name, op=hvd.Sum), sum),
    "allgather": (hvd.allgather_async, torch.cat),
    "broadcast": (lambda x, name: hvd.broadcast_async(x, 1, name), lambda xs: xs[1]),
    "reducescatter": (
        lambda x, name: hvd.reducescatter_async(x, name, hvd.Sum),
        lambda xs: summed_part(xs, hvd.rank()),
    ),
}


def test_named_calls_match_in_any_order():
    calls = [(kind, seed) for kind in STARTS for seed in range(12)]
    random.Random(hvd.rank()).shuffle(calls)
    handles = {}
    for turn in range(hvd.size()):  # a call that blocked would keep the barrier from completing
        for kind, seed in calls if turn == hvd.rank() else ():
            handles[kind, seed] = STARTS[kind][0](draw(hvd.rank(), 5, seed=seed), str(seed))
        if hvd.rank() <= turn < hvd.size() - 1:
            assert not any(map(hvd.poll, handles.values()))
        hvd.barrier()
    for (kind, seed), handle in handles.items():
        assert_equal(hvd.synchronize(handle), STARTS[kind][1](of_all(5, seed=seed)))


def test_calls_proceed_without_a_waiting_caller_and_from_several_threads():
    results = {}

    def reduce(seed):
        with torch.inference_mode():
            handle = hvd.allreduce_async_(draw(hvd.rank(), 3, seed=seed), name=f"t{seed}", op="sum")
        while not hvd.poll(handle):
            time.sleep(0.001)
        results[seed] = hvd.synchronize(handle).tolist()

    threads = [threading.Thread(target=reduce, args=(seed,)) for seed in range(4)]
    for thread in threads[:: 1 if hvd.rank() else -1]:
        thread.start()
    for thread in threads:
        thread.join()
    assert results == {seed: sum(of_all(3, seed=seed)).tolist() for seed in range(4)}


def test_a_name_is_free_after_its_call():
    handle = hvd.allreduce_async(torch.ones(1), name="x")
    with pytest.raises(ValueError, match="'x'"):
        hvd.allreduce_async(torch.ones(1), name="x")
    hvd.synchronize(handle)
    assert hvd.allreduce(torch.ones(1), name="x") == 1


X = torch.ones(6)
MISTAKES = {  # the call of rank 1, the call of the others, and Horovod's class
    "shape": (lambda: hvd.allreduce(X.view(2, 3)), lambda: hvd.allreduce(X), RuntimeError),
    "dtype": (lambda: hvd.alltoall(X.int()), lambda: hvd.alltoall(X), RuntimeError),
    "columns": (lambda: hvd.allgather(X[None]), lambda: hvd.allgather(X[:, None]), RuntimeError),
    "op": (lambda: hvd.allreduce(X, op=hvd.Max), lambda: hvd.allreduce(X), RuntimeError),
    "factor": (lambda: hvd.allreduce(X, prescale_factor=2), lambda: hvd.allreduce(X), RuntimeError),
    "root": (lambda: hvd.broadcast(X, 1), lambda: hvd.broadcast(X, 0), RuntimeError),
    "collective": (lambda: hvd.allgather(X), lambda: hvd.reducescatter(X), RuntimeError),
    "name": (lambda: hvd.allgather(X, "a"), lambda: hvd.allgather(X, "b"), RuntimeError),
    "barrier": (hvd.barrier, lambda: hvd.allreduce(X), RuntimeError),
    "object": (lambda: hvd.allgather_object(1), lambda: hvd.broadcast_object(1), RuntimeError),
    "splits": (lambda: hvd.alltoall(X, [9, 9]), lambda: hvd.alltoall(X), ValueError),
    "bool": (lambda: hvd.allreduce(X > 0), lambda: hvd.allreduce(X), ValueError),
    "scalar": (lambda: hvd.reducescatter(X[0]), lambda: hvd.reducescatter(X), ValueError),
    "sparse": (
        lambda: hvd.allgather(X.to_sparse(), "s"),
        lambda: hvd.allgather(X, "s"),
        ValueError,
    ),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_mistake_of_one_rank_raises_on_all_ranks(mistake, monkeypatch):
    monkeypatch.setattr(negotiation, "DEADLOCK_SECONDS", 0.02)
    wrong, right, kind = MISTAKES[mistake]
    with pytest.raises(kind) as raised:
        (wrong if hvd.rank() == 1 else right)()
    assert isinstance(raised.value, CollectiveError)
    assert isinstance(raised.value, hvd.HorovodInternalError) and isinstance(
        raised.value, RuntimeError
    )
    assert hvd.allreduce(X, op=hvd.Sum).tolist() == [hvd.size()] * 6


def test_joined_ranks_count_as_zeros_without_an_optimizer():
    size = hvd.size()
    for _ in range(2):
        for step in range(hvd.rank()):  # rank 0 has no data
            active = of_all(3, seed=step)[step + 1 :]
            local = draw(hvd.rank(), 3, seed=step)
            handle = hvd.allreduce_async(local, name="mean")
            assert_equal(hvd.allreduce(local, op=hvd.Max), torch.stack(active).amax(0))
            torch.testing.assert_close(hvd.synchronize(handle), sum(active) / size)
            hvd.barrier()
            for unsupported in (hvd.allgather, hvd.allgather_object):
                with pytest.raises(RuntimeError, match="join"):
                    unsupported(local)
        assert hvd.join() == size - 1
        assert hvd.allgather(torch.tensor([hvd.rank()])).tolist() == list(range(size))


@pytest.mark.core("thread")
@pytest.mark.ci
@pytest.mark.parametrize("overlap", ["off", "thread"])
def test_ranks_join_at_any_point_of_a_loop_with_two_optimizers(overlap):
    weights = [torch.nn.Parameter(torch.zeros(3).double()) for _ in range(2)]
    optimizers = [
        hvd.DistributedOptimizer(torch.optim.SGD([weight], 1.0), overlap=overlap)
        for weight in weights
    ]
    for step in range(2 + hvd.rank()):
        for weight, optimizer in zip(weights, optimizers, strict=True):
            optimizer.zero_grad()
            (weight * draw(hvd.rank(), 3, seed=step)).sum().backward()
            hvd.allreduce(X)
            optimizer.step()
    hvd.join()
    gradients = [draw(r, 3, seed=step) for r in range(hvd.size()) for step in range(2 + r)]
    for weight in weights:
        torch.testing.assert_close(weight.detach(), -sum(gradients) / hvd.size())


@pytest.mark.ci
@pytest.mark.ci(on="ranks2")
@pytest.mark.parametrize("as_dense", [False, True])
def test_ranks_with_sparse_gradients_join(as_dense):
    tables = []
    for sparse in (False, True):
        table = torch.nn.Embedding.from_pretrained(draw(0, 9, 2), False, sparse=sparse)
        optimizer = torch.optim.SGD(table.parameters(), 0.1)
        optimizer = hvd.DistributedOptimizer(optimizer, sparse_as_dense=as_dense)
        for step in range(2 * hvd.rank()):  # rank 0 has no data
            optimizer.zero_grad()
            table(torch.tensor([step, hvd.rank()])).square().sum().backward()
            optimizer.step()
        hvd.join()
        tables.append(table.weight)
    torch.testing.assert_close(*tables)


def test_sparse_tensors_are_averaged():
    inputs = [x * (x > 1) * rank for rank, x in enumerate(of_all(5, 2))]  # empty on rank 0
    result = hvd.sparse_allreduce_async(inputs[hvd.rank()].to_sparse(), "s", hvd.Average)()
    torch.testing.assert_close(result.to_dense(), sum(inputs) / hvd.size())


@pytest.mark.core("SGD-True")
@pytest.mark.ci
@pytest.mark.parametrize(
    ("name", "as_dense"), [("SGD", False), ("SGD", True), ("Adagrad", False), ("SparseAdam", True)]
)
def test_sparse_gradients_train_like_one_process(name, as_dense):
    tables = [torch.nn.Embedding.from_pretrained(draw(0, 9, 2), False, sparse=True) for _ in "ab"]
    plain, shared = (getattr(torch.optim, name)(table.parameters(), 0.1) for table in tables)
    hvd.DistributedOptimizer(shared, sparse_as_dense=as_dense)
    for step in range(3):
        rows = [x.long() + 4 for x in of_all(2, seed=step)]
        for table, optimizer, x in zip(
            tables, (plain, shared), (torch.cat(rows), rows[hvd.rank()]), strict=True
        ):
            optimizer.zero_grad()
            table(x).square().mean().backward()
            optimizer.step()
    torch.testing.assert_close(tables[1].weight, tables[0].weight)
    assert tables[1].weight.grad.is_sparse == (name == "SparseAdam" or not as_dense)


@pytest.mark.slow
@pytest.mark.ci(on="ranks2")
def test_a_sparse_table_is_sent_as_rows_until_it_gets_a_dense_gradient():
    tables = [torch.nn.Embedding.from_pretrained(draw(0, 99, 2), False, sparse=True) for _ in "ab"]
    plain, shared = (torch.optim.SGD(table.parameters(), 0.1) for table in tables)
    hvd.DistributedOptimizer(shared)

    def loss(table, step, rank):
        if rank == 0 and step != 1:  # it uses no rows at first, and later all of them
            return table.weight.square().sum() if step == 3 else torch.zeros((), requires_grad=True)
        return table(torch.tensor([rank, 7, 7, 20 + step])).square().sum()

    lengths = []
    for step in range(5):
        plain.zero_grad()
        shared.zero_grad()
        (sum(loss(tables[0], step, rank) for rank in range(hvd.size())) / hvd.size()).backward()
        loss(tables[1], step, hvd.rank()).backward()
        plain.step()
        shared.step()
        torch.testing.assert_close(tables[1].weight, tables[0].weight)
        lengths.append(owner_of(tables[1].weight).parameters.length)
    assert max(lengths[:3]) < 99 < min(lengths[3:])


def test_a_step_after_synchronize_averages_again_and_warns():
    weight = torch.nn.Parameter(torch.zeros(1))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weight], 1.0))
    weight.sum().backward()
    optimizer.synchronize()
    weight.grad += hvd.rank()
    with pytest.warns(UserWarning, match="skip_synchronize"):
        optimizer.step()
    assert weight.item() == pytest.approx(-(hvd.size() + 1) / 2)


def test_a_new_optimizer_needs_unique_names_and_gets_zero_gradients():
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters())
    with pytest.raises(ValueError, match="unique"):
        hvd.DistributedOptimizer(optimizer, [("w", model.weight), ("w", model.bias)])
    hvd.broadcast_optimizer_state(optimizer, 1)
    assert model.weight.grad.tolist() == [[0, 0]]


def test_distributed_data_parallel_rejects_a_joined_rank():
    model = hvd.DistributedDataParallel(torch.nn.Linear(6, 1))
    if hvd.rank():
        with pytest.raises(RuntimeError, match="join"):
            model(torch.ones(6)).backward()
    assert hvd.join() == hvd.size() - 1


def test_an_interrupted_epoch_yields_each_sample_once():
    order = list(range(36))
    random.Random(5 + 2).shuffle(order)
    state, seen = {"epoch": 2, "processed_num": 0}, []
    for batches in (2, 1, 99):
        sampler = hvd.elastic.ElasticSampler(range(36), seed=5)
        sampler.load_state_dict(state)
        length = len(sampler)
        for index, batch in zip(range(batches), torch.tensor([*sampler]).split(2), strict=False):
            seen += hvd.allgather(batch[None]).T.flatten().tolist()
            sampler.record_batch(index, 2)
            assert len(sampler) == length
        state = sampler.state_dict()
    assert seen == order


def test_an_epoch_of_an_earlier_release_keeps_its_order():
    sampler = hvd.elastic.ElasticSampler(range(18), seed=1)
    sampler.load_state_dict({"epoch": 3, "used": 6})
    sampler.load_state_dict(sampler.state_dict())
    order = torch.randperm(18, generator=torch.Generator().manual_seed(4)).tolist()
    assert list(sampler) == order[6:][hvd.rank() :: hvd.size()]
    sampler.used = 0
    assert sampler.remaining_indices == order


def test_restore_returns_to_the_start_and_then_to_the_last_commit(folder):
    model = torch.nn.Embedding.from_pretrained(draw(hvd.rank(), 2, 2))
    state = hvd.elastic.TorchState(model, folder=folder, batch=hvd.rank())
    state.sync()
    for start in (0, 1):
        model.weight += 7
        state.batch += 7
        assert state.restore() == bool(start)
        assert state.batch == start and torch.equal(model.weight, draw(0, 2, 2) + start)
        model.weight += 1
        state.batch += 1
        state.commit()
    state.model = torch.nn.Embedding.from_pretrained(draw(9 + hvd.rank(), 2, 2))
    state.sync()
    assert torch.equal(state.model.weight, draw(9, 2, 2)) and state.optimizer is None


def test_states_with_other_names_get_their_own_default_folder(folder, monkeypatch):
    monkeypatch.chdir(folder)
    for expected in (0, 1):
        monkeypatch.setattr(hvd.elastic, "_created", Counter())
        for name in ("epoch", "batch"):
            state = hvd.elastic.TorchState(**{name: 0})
            state.sync()
            assert getattr(state, name) == expected
            setattr(state, name, 1)
            state.commit()
            del state
    with pytest.raises(CheckpointError):
        hvd.elastic.TorchState(folder=min((folder / "elastic").iterdir()), other=0).sync()


def test_the_timeline_has_both_phases_of_a_call(folder):
    hvd.start_timeline(folder / "timeline.json")
    hvd.allreduce(X, name="loss")
    hvd.stop_timeline()
    hvd.barrier()
    events = json.loads((folder / "timeline.json").read_text())
    [row] = [event["pid"] for event in events if event.get("args") == {"name": "allreduce.loss"}]
    phases = [event["name"] for event in events if event["pid"] == row and event["ph"] == "X"]
    assert phases == ["NEGOTIATE_ALLREDUCE", "ALLREDUCE"]


@pytest.fixture
def messages(capfd):
    """Return a function that returns what rank 0 has logged since its last call."""
    return lambda: hvd.broadcast_object(capfd.readouterr().err)


def test_each_fold_has_its_own_commits_also_after_a_restart(folder, monkeypatch, messages):
    monkeypatch.chdir(folder)
    steps = []

    @hvd.elastic.run
    def train(state):
        while state.epoch < 2:
            steps.append((state.fold, state.epoch))
            state.epoch += 1
            state.commit()
            if len(steps) == 3:
                raise InterruptedError

    def run_job():
        monkeypatch.setattr(hvd.elastic, "_created", Counter())
        monkeypatch.setattr(hvd.elastic, "_has_returned", {})
        for fold in range(3):
            train(hvd.elastic.TorchState(fold=fold, epoch=0))
        hvd.barrier()

    with pytest.raises(InterruptedError):
        run_job()
    hvd.elastic._mark_ended()  # as at the end of the process
    run_job()
    expected = [(fold, epoch) for fold in range(3) for epoch in range(2)]
    assert steps == expected and "warning" not in messages()
    hvd.elastic._mark_ended()
    gc.collect()
    run_job()
    assert steps == 2 * expected


def test_commit_calls_the_save_of_a_subclass(folder):
    class Custom(hvd.elastic.State):
        def save(self):
            self.saves = getattr(self, "saves", 0) + 1

    assert Custom(folder).commit().exists()
    restarted = Custom(folder)
    assert restarted.restore() and restarted.saves == 1


def test_fp16_compression_rejects_an_overflow_that_no_scaler_skips():
    gc.collect()  # the scalers of other tests
    scaler = torch.amp.GradScaler("cpu", enabled=False)
    weight = torch.nn.Parameter(torch.ones(100))
    optimizer = torch.optim.SGD([weight])
    hvd.DistributedOptimizer(optimizer, compression=hvd.Compression.fp16, op=hvd.Sum)
    with pytest.raises(CollectiveError, match="float16 overflow"):
        scaler.scale(40000 * weight.sum()).backward()
        scaler.step(optimizer)
    assert (weight == 1).all()


def test_fp16_compression_delivers_an_overflow_and_recovers(messages):
    scaler = torch.amp.GradScaler("cpu", init_scale=1)
    weight = torch.nn.Parameter(torch.ones(100))
    optimizer = torch.optim.SGD([weight])
    hvd.DistributedOptimizer(optimizer, compression=hvd.Compression.fp16, op=hvd.Sum)
    for gradient, expected in (40000, torch.inf), (1e6, torch.inf), (1, hvd.size()):
        optimizer.zero_grad()
        scaler.scale((weight * gradient).sum()).backward()
        optimizer.synchronize()
        assert weight.grad.tolist() == [expected] * 100
    assert messages().count("float16 overflow") == 1


class Rounding(hvd.Compression.none):
    compress = staticmethod(lambda tensor: (tensor.round(), None))


def test_tuning_options_are_accepted_and_a_custom_compressor_is_rejected(messages):
    optimizer = torch.optim.SGD([torch.ones(1, requires_grad=True)])
    with pytest.raises(ValueError, match="Rounding"):
        hvd.DistributedOptimizer(optimizer, compression=Rounding)
    hvd.DistributedOptimizer(optimizer, num_groups=2, gradient_predivide_factor=2.0)
    assert not messages()
