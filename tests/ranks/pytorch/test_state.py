"""A loop that is stopped and resumed with `State` ends as the uninterrupted loop does."""

import random
import signal
import threading
from collections import Counter
from types import SimpleNamespace

import h5py
import numpy as np
import pytest

from mpidl.comm import codec
from mpidl.errors import CheckpointError, NumericsError
from mpidl.fleet.stopping import Stops, stops
from mpidl.optim import RunState

torch = pytest.importorskip("torch")
import mpidl.torch as hvd  # noqa: E402
from mpidl.torch.resume import files  # noqa: E402
from mpidl.torch.values import split_tensors  # noqa: E402
from tests.support.pytorch.loops import shared_folder, world  # noqa: E402, F401
from tests.support.pytorch.state import parameters_of, seed  # noqa: E402

pytestmark = [pytest.mark.mpi, pytest.mark.ci]
nn, data, schedulers = torch.nn, torch.utils.data, torch.optim.lr_scheduler
X = torch.randn(16, 4, generator=torch.Generator().manual_seed(0))
SAMPLES = data.TensorDataset(X, X[:, :1].sin())


class Average:
    def __init__(self):
        self.value = 0.0


class Stateful(nn.Module):
    """Keeps state in every way that a module can."""

    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Linear(4, 4), nn.Linear(4, 1)
        self.phase = nn.Parameter(torch.randn(4, dtype=torch.complex64), requires_grad=False)
        self.register_buffer("mask", torch.rand(4) > 0.2)
        self.register_buffer("mean", torch.zeros(4), persistent=False)
        self.register_buffer("queue", torch.zeros(0, 4))
        self.register_buffer("late", None)
        self.projection, self.scale = torch.randn(4), random.random()
        self.noise, self.average = np.random.default_rng(hvd.rank()), Average()
        self.calls, self.extra = 0, {"activation": torch.tanh, "sum": 0.0}

    def forward(self, x):
        self.calls += 1
        self.mean.lerp_(x.mean(0), 0.5)
        self.queue = torch.cat([self.queue, x[:1]])
        self.late = x[0] if self.late is None else self.late
        self.average.value += x.sum().item() / 10
        self.extra["sum"] += self.noise.random() + random.random()
        self.extra["sum"] += np.random.rand()  # noqa: NPY002
        shift = self.mean + self.queue.mean(0) + self.late + self.average.value + self.extra["sum"]
        x = (x + shift / self.calls) * self.mask * self.projection * self.scale * self.phase.abs()
        return self.last(nn.functional.dropout(self.extra["activation"](self.first(x)), 0.2))

    def get_extra_state(self):
        return self.extra

    def set_extra_state(self, state):
        self.extra = state


def train(folder, stop_after, start_seed=0):
    """Train with gradient accumulation, and return in the middle of an epoch if asked to."""
    seed(start_seed)
    model, jitter = Stateful(), torch.Generator().manual_seed(start_seed + hvd.rank())
    model.last.requires_grad_(False)
    optimizer = torch.optim.NAdam(model.first.parameters(), 0.01)
    shuffle = torch.Generator().manual_seed(start_seed)
    loader = data.DataLoader(SAMPLES, 4, shuffle=True, generator=shuffle)
    loader = hvd.use_all_ranks(model, optimizer, loader, quiet=False, buffers="per_rank")
    scaler, losses = torch.amp.GradScaler("cpu", growth_interval=2), []
    parts = {
        "model": model,
        "optimizer": optimizer,
        "scaler": scaler,
        "jitter": jitter,
        "losses": losses,
    }
    state = hvd.State(folder, epoch=0, **parts)
    state.restore()
    while state.epoch < 3:
        for x, y in state.iterate(loader):
            loss = (model(x + torch.rand(1, generator=jitter)) - y).square().mean()
            scaler.scale(loss).backward()
            losses.append(loss.item())
            if len(losses) % 3 == 0:
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
            if len(losses) == 3:
                optimizer.add_param_group({"params": model.last.requires_grad_().parameters()})
            if len(losses) == stop_after:
                return state.commit()
        state.epoch += 1
    return parameters_of(model), losses, scaler.get_scale()


@pytest.mark.core
def test_all_state_of_a_loop_is_restored_on_each_rank(shared_folder):
    expected = train(shared_folder / "whole", None)
    train(shared_folder / "parts", 5)
    train(shared_folder / "parts", 8, start_seed=1)
    assert train(shared_folder / "parts", None, start_seed=2) == expected


def train_with(options, folder, steps):
    seed(0)
    model = nn.Sequential(nn.Linear(4, 64), nn.Tanh(), nn.Linear(64, 64), nn.Linear(64, 1))
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    stages = [schedulers.LinearLR(optimizer, 0.1), schedulers.MultiStepLR(optimizer, [1])]
    schedule = schedulers.SequentialLR(optimizer, stages, [4])
    hvd.DistributedOptimizer(optimizer, **options)
    state = hvd.State(folder, model=model, optimizer=optimizer, schedule=schedule, step=0)
    state.restore()
    while state.step < steps:
        optimizer.zero_grad()
        model(X[hvd.rank() :: hvd.size()]).square().mean().backward()
        optimizer.step()
        schedule.step()
        state.step += 1
    state.commit()
    return parameters_of(model)


EXCHANGES = {
    "topk": {"compression": "topk"},
    "powersgd": {"compression": "powersgd"},
    "int8": {"compression": "int8"},
    "local_sgd": {"strategy": "local_sgd", "steps": 2},
    "gossip": {"strategy": "gossip"},
    "warmup": {"compression": "sign", "recipe": True, "warmup_steps": 5},
    "recipe": {"strategy": "local_sgd", "steps": 2, "recipe": True, "warmup_steps": 2},
}


@pytest.mark.ci("topk", "local_sgd")
@pytest.mark.slow
@pytest.mark.parametrize("name", EXCHANGES)
@pytest.mark.filterwarnings("ignore:.*lr_scheduler")
def test_compressors_strategies_and_schedulers_resume_exactly(name, shared_folder):
    expected = train_with(EXCHANGES[name], shared_folder / "whole", 7)
    train_with(EXCHANGES[name], shared_folder / "parts", 3)
    assert train_with(EXCHANGES[name], shared_folder / "parts", 7) == expected


@pytest.mark.filterwarnings("ignore:.*lr_scheduler")
def test_a_warmup_that_is_over_does_not_begin_on_resume(shared_folder):
    expected = train_with(EXCHANGES["topk"], shared_folder / "whole", 7)
    train_with(EXCHANGES["topk"], shared_folder / "parts", 3)
    later = EXCHANGES["topk"] | {"warmup_steps": 2}
    assert train_with(later, shared_folder / "parts", 7) == expected


def test_a_value_of_one_rank_that_cannot_be_restored_is_rejected_on_all(shared_folder):
    state = hvd.State(shared_folder, best={})
    if hvd.rank() == hvd.size() - 1:
        state.best["lock"] = threading.Lock()
    with pytest.raises(CheckpointError) as raised:
        state.commit()
    assert raised.value.location == "best['lock']"
    assert not list(shared_folder.glob("step-*"))


def test_a_commit_is_not_displaced_by_the_files_of_an_abandoned_run(shared_folder):
    state = hvd.State(shared_folder, keep=1, epoch=9)
    state.commit(step=9)
    state.epoch = 2
    assert state.commit(step=2).exists()
    assert state.restore() and state.epoch == 2


def test_replicas_that_differ_are_not_committed(shared_folder):
    model = nn.Linear(2, 2)
    hvd.DistributedOptimizer(torch.optim.SGD(model.parameters()), model.named_parameters())
    model.bias.data += hvd.rank()
    with pytest.raises(NumericsError, match="bias"):
        hvd.State(shared_folder, model=model).commit()


def test_state_that_is_not_saved_is_named(shared_folder):
    model = nn.Linear(2, 2)
    state = hvd.State(shared_folder, model=model)
    state.restore()
    if hvd.rank() == hvd.size() - 1:
        model.mutex = threading.Lock()
    with pytest.raises(CheckpointError, match=r"model\.mutex"):
        state.commit()


def test_a_changed_configuration_is_not_overwritten(shared_folder):
    def build(epochs):
        model = nn.Identity()
        model.config, model.args = {"epochs": epochs, "seen": 0}, SimpleNamespace(epochs=epochs)
        return model, hvd.State(shared_folder, model=model, config=model.config)

    model, state = build(10)
    model.config["seen"] = 4
    state.commit()
    model, state = build(20)
    state.restore()
    assert (model.config, model.args.epochs) == ({"epochs": 20, "seen": 4}, 20)
    assert state.config["epochs"] == 10


@pytest.mark.core
def test_new_ranks_get_the_values_of_rank_0_and_their_own_random_numbers(
    shared_folder, context, monkeypatch
):
    def build():
        model = nn.Identity()
        model.rank = hvd.rank()
        local, common = np.random.default_rng(hvd.rank()), np.random.default_rng(9)
        return hvd.State(shared_folder, model=model, local=local, common=common, step=hvd.rank())

    saved = build()
    alone = context.alone()
    if context.is_root:
        with monkeypatch.context() as patch:
            patch.setattr(hvd.State, "_context", alone)
            saved.step, _ = 7, saved.common.random()
            saved.commit()
    expected = hvd.broadcast_object((saved.local.random(), saved.common.random()))
    state = build()
    assert state.restore() and (state.step, state.model.rank) == (7, hvd.rank())
    draws = hvd.allgather_object(state.local.random())
    assert draws[0] == expected[0] and len(set(draws)) == hvd.size()
    assert state.common.random() == expected[1]


def test_a_file_of_version_1_is_restored(shared_folder, context, monkeypatch):
    model, arrays, phase = nn.Linear(2, 1), [], torch.tensor([1 + 2j])
    saved = {"model": model.state_dict(), "epoch": 3, "more": [phase, {4: 2}]}
    tree = codec.encode(split_tensors(saved, arrays))
    stored = {f"torch.{index}": array for index, array in enumerate(arrays)}
    stored = stored | {"torch": np.frombuffer(tree, np.uint8)} if context.is_root else {}
    stored["random"] = torch.Generator().manual_seed(hvd.rank()).get_state().numpy()
    monkeypatch.setattr(files, "_deduplicate", lambda *_: RunState(own=stored))
    hvd.State(shared_folder).commit()
    state = hvd.State(shared_folder, model=nn.Linear(2, 1), epoch=0, more=[None, Counter()])
    assert state.restore() and (state.epoch, torch.initial_seed()) == (3, hvd.rank())
    assert torch.equal(state.more[0], phase) and list(state.more[1].elements()) == [4, 4]
    assert parameters_of(state.model) == hvd.broadcast_object(parameters_of(model))


def test_arrays_that_are_equal_on_all_ranks_are_stored_once(context):
    common, local = np.arange(9, dtype=np.uint8), np.full(5, hvd.rank(), np.uint8)
    stored = files._deduplicate({"a": [common, common], "b": [local]}, context).own
    assert sum(array.size == 9 for array in stored.values()) == (hvd.rank() == 0)
    assert sum(array.size == 5 for array in stored.values()) == 1


@pytest.mark.ranks(1, 3)
def test_many_small_tensors_share_a_few_datasets(shared_folder, monkeypatch):
    monkeypatch.setattr(files, "PACKED_BYTES", 6000)
    sizes = [0, 1500, 1501, 0, *np.random.default_rng(0).integers(1, 99, 200).tolist()]
    # Equal on all ranks, on some ranks, and on none; some also equal each other
    tensors = [
        torch.full((size,), n % 50 + hvd.rank() % (1 + n % 3) / 2) for n, size in enumerate(sizes)
    ]
    state = hvd.State(shared_folder, tensors=[tensor.clone() for tensor in tensors])
    with h5py.File(state.commit()) as file:
        assert len(file) < 10
    other = hvd.State(shared_folder, tensors=[])
    assert other.restore() and len(other.tensors) == len(tensors)
    assert all(map(torch.equal, other.tensors, tensors))
    assert len({tensor.data_ptr() for tensor in other.tensors if len(tensor)}) == len(sizes) - 2


def test_parameters_of_every_dtype_are_broadcast():
    def tensors(rank):
        names = ["bool", "bfloat16", "float64", "complex64", "float8_e5m2", "int16"]
        return {
            name: torch.tensor([[0, 1 - min(rank, 1)]]).to(getattr(torch, name)) for name in names
        }

    received = tensors(hvd.rank())
    hvd.broadcast_parameters(received)
    assert all(tensor.tolist() == [[0, 1]] for tensor in received.values())


def test_elastic_state_starts_from_rank_0_but_keeps_local_generators(shared_folder):
    model, noise = Stateful(), np.random.default_rng(hvd.rank())
    state = hvd.elastic.TorchState(model, folder=shared_folder, epoch=hvd.rank(), noise=noise)
    state.sync()
    assert state.epoch == 0
    assert hvd.allgather_object(parameters_of(model)) == [parameters_of(model)] * hvd.size()
    assert len(set(hvd.allgather_object(state.noise.random()))) == hvd.size()


@pytest.mark.core
@pytest.mark.parametrize("exchanged", [True, False])
def test_all_ranks_stop_after_the_same_step(exchanged, monkeypatch):
    for name, value in (vars(Stops()) | {"poll": stops.poll}).items():
        monkeypatch.setattr(stops, name, value)
    model = nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters())
    if exchanged:
        hvd.DistributedOptimizer(optimizer)
    answers = [hvd.should_stop()]
    try:
        for step in range(3):
            if step == 1 and hvd.rank() == hvd.size() - 1:
                signal.raise_signal(signal.SIGUSR1)
            model(X).sum().backward()
            optimizer.step()
            answers.append(hvd.should_stop())
    finally:
        stops._signals.close()
    assert answers == [False, False, True, True]
