"""Loops of PyTorch with mpidl.torch: what PyTorch alone does with the samples of all ranks."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from mpidl import fleet
from mpidl.errors import CollectiveError, ConfigError

torch = pytest.importorskip("torch")
import mpidl.torch as hvd  # noqa: E402
from tests.support.pytorch.loops import (  # noqa: E402
    shared_folder,  # noqa: F401
    world,  # noqa: F401
)

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.default_device,
    pytest.mark.environments("host", "cuda", "rocm"),
    pytest.mark.ci,
]
SAMPLES, STEPS = 48, 10


def make(seed: int = 0) -> Any:
    """A small net whose weights lie in memory as fast convolutions have them."""
    torch.manual_seed(seed)
    nn = torch.nn
    net = nn.Sequential(nn.Conv2d(2, 4, 3), nn.ReLU(), nn.Flatten(), nn.Linear(64, 3))
    return net.to(memory_format=torch.channels_last)


def samples() -> Any:
    generator = torch.Generator().manual_seed(1)
    x = torch.randn(SAMPLES, 2, 6, 6, generator=generator)
    return x, x.mean((1, 2, 3)).gt(0).long() + x[:, 0, 0, 0].gt(0)


def flat(module: Any) -> Any:
    return torch.cat([one.detach().reshape(-1) for one in module.parameters()])


def train(module: Any, optimizer: Any, own: slice, called: Any = None) -> Any:
    x, y = samples()
    for _ in range(STEPS):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy((called or module)(x[own]), y[own]).backward()
        optimizer.step()
    return flat(module)


def sgd(module: Any) -> Any:
    return torch.optim.SGD(module.parameters(), 0.1, momentum=0.9)


@pytest.fixture
def alone() -> Any:
    module = make()
    return train(module, sgd(module), slice(None))


@pytest.mark.parametrize(
    ("options", "error"),
    [({}, 1e-5), ({"compression": hvd.Compression.fp16}, 1e-3), ({"compression": "int8"}, 0.05)],
    ids=["plain", "fp16", "int8"],
)
def test_an_optimizer_steps_as_on_all_samples(options: Any, error: float, alone: Any) -> None:
    module = make(hvd.rank())
    optimizer = hvd.DistributedOptimizer(sgd(module), module.named_parameters(), **options)
    hvd.broadcast_parameters(module.state_dict(), root_rank=0)
    hvd.broadcast_optimizer_state(optimizer, root_rank=0)
    found = train(module, optimizer, slice(hvd.rank(), None, hvd.size()))
    assert float((found - alone).abs().max()) < error
    assert torch.equal(hvd.broadcast(found, 0), found)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("op", [hvd.Average, hvd.Adasum])
def test_schedules_of_learning_rates_know_the_step(op: str) -> None:
    """Whether they were made before or after the optimizer has become one of all ranks."""
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(2))], 1.0)
    before = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    optimizer = hvd.DistributedOptimizer(optimizer, op=op)
    after = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    optimizer.step()
    before.step()
    after.step()
    assert optimizer.param_groups[0]["lr"] == 0.25


def test_complex_parameters_keep_both_parts() -> None:
    """Spectral layers have them."""
    module = torch.nn.Module()
    module.weight = torch.nn.Parameter(torch.ones(3, 2, dtype=torch.complex64))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(module.parameters(), 1.0))
    factor = complex(hvd.rank(), 1)
    (module.weight * factor).abs().square().sum().backward()
    mean = sum(2 * abs(complex(one, 1)) ** 2 for one in range(hvd.size())) / hvd.size()
    optimizer.step()
    torch.testing.assert_close(module.weight.grad, torch.full((3, 2), complex(mean)))
    (module.weight.imag * (1 + hvd.rank())).sum().backward()
    optimizer.synchronize()
    imaginary = complex(0, (1 + hvd.size()) / 2)
    torch.testing.assert_close(module.weight.grad, torch.full((3, 2), imaginary + mean))


def test_a_module_has_the_gradients_of_all_ranks(alone: Any) -> None:
    module = make(hvd.rank())
    wrapped = hvd.DistributedDataParallel(module)
    found = train(module, sgd(module), slice(hvd.rank(), None, hvd.size()), wrapped)
    assert float((found - alone).abs().max()) < 1e-5


def test_gradients_are_added_up_before_they_leave(context: Any) -> None:
    x, y = samples()
    own = slice(hvd.rank(), None, hvd.size())
    module, reference = make(), make()
    wrapped = hvd.DistributedDataParallel(module)
    loss = torch.nn.functional.cross_entropy
    with wrapped.no_sync():
        loss(wrapped(x[own]), y[own]).backward()
    loss(wrapped(x[own] * 2), y[own]).backward()
    (loss(reference(x), y) + loss(reference(x * 2), y)).backward()
    for one, other in zip(module.parameters(), reference.parameters(), strict=True):
        torch.testing.assert_close(one.grad, other.grad)


@pytest.mark.core
@pytest.mark.ranks(2, 3)
def test_unused_parameters_do_not_hold_up_the_others() -> None:
    module = torch.nn.ModuleList([torch.nn.Linear(2, 1), torch.nn.Linear(2, 1)])
    hvd.broadcast_parameters(module)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(module.parameters(), 0.1))
    module[hvd.rank() % 2](torch.ones(4, 2)).sum().backward()  # another layer on each rank
    optimizer.step()
    share = (hvd.size() + 1) // 2 / hvd.size()
    torch.testing.assert_close(module[0].weight.grad, torch.full((1, 2), 4 * share))


def test_clipping_between_exchange_and_step_and_losses_that_are_computed_again() -> None:
    x = samples()[0].flatten(1)
    target = x.sum(1, keepdim=True)
    own = slice(hvd.rank(), None, hvd.size())
    module = torch.nn.Linear(72, 1)
    hvd.broadcast_parameters(module)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(module.parameters(), 1.0))
    before = flat(module)
    (module(x[own]) - target[own]).square().mean().backward()
    optimizer.synchronize()
    torch.nn.utils.clip_grad_norm_(module.parameters(), 0.5)
    with optimizer.skip_synchronize():
        optimizer.step()
    torch.testing.assert_close((flat(module) - before).norm(), torch.tensor(0.5))

    search = torch.optim.LBFGS(module.parameters(), max_iter=60, line_search_fn="strong_wolfe")
    search = hvd.DistributedOptimizer(search)

    def compute() -> Any:
        search.zero_grad()
        loss = (module(x[own]) - target[own]).square().mean()
        loss.backward()
        return loss

    search.step(compute)
    assert (module(x) - target).square().mean().item() < 1e-3
    assert torch.equal(hvd.broadcast(flat(module), 0), flat(module))


@pytest.mark.core
@pytest.mark.ranks(1, 2, 3)
def test_operations() -> None:
    rank, size = hvd.rank(), hvd.size()
    total = sum(range(size))
    assert hvd.allreduce(torch.tensor(float(rank))) == total / size
    assert hvd.allreduce(torch.tensor([rank]), op=hvd.Sum).tolist() == [total]
    assert hvd.allreduce_(torch.tensor([float(rank)]), average=False).tolist() == [total]
    handle = hvd.allreduce_async(torch.full((3,), float(rank)), op=hvd.Max)
    assert hvd.synchronize(handle).tolist() == [size - 1] * 3 and hvd.poll(handle)
    several = hvd.grouped_allreduce_async([torch.ones(2), torch.tensor([rank])], op=hvd.Sum)
    assert [one.tolist() for one in hvd.synchronize(several)] == [[size] * 2, [total]]
    own = hvd.synchronize(hvd.reducescatter_async(torch.arange(2 * size), op=hvd.Sum))
    assert own.tolist() == [2 * rank * size, (2 * rank + 1) * size]
    rows = [one for one in range(size) for _ in range(one)]
    assert hvd.allgather(torch.full((rank,), rank)).tolist() == rows
    splits = torch.tensor([rank] * size)
    got, counts = hvd.alltoall(torch.full((rank * size,), rank), splits)
    assert got.tolist() == rows and counts.tolist() == list(range(size))
    assert hvd.allgather_object({"a": torch.tensor(rank)})[-1] == {"a": torch.tensor(size - 1)}
    assert hvd.broadcast_object(("x", rank), size - 1) == ("x", size - 1)
    x = torch.tensor([1.0 + rank], requires_grad=True)
    (hvd.allreduce(x, op=hvd.Sum) * (1 + rank)).sum().backward()
    assert x.grad is not None and x.grad.tolist() == [total + size]


def test_batch_norm_over_all_samples() -> None:
    x = samples()[0]
    own = slice(hvd.rank(), None, hvd.size())
    norm, reference = hvd.SyncBatchNorm(2), torch.nn.BatchNorm2d(2)
    torch.testing.assert_close(norm(x[own]), reference(x)[own])
    torch.testing.assert_close(norm.running_var, reference.running_var)


@pytest.mark.core
@pytest.mark.ranks(2, 3)
def test_ranks_share_the_batches_of_a_loader() -> None:
    """What one process would see, whatever the seeds; nobody is without samples."""
    torch.manual_seed(hvd.rank())
    loader = torch.utils.data.DataLoader(torch.arange(21), batch_size=10, shuffle=True)
    shared = hvd.share_batches(loader)
    batches = list(shared)
    assert len(shared) == len(batches) == 3 and all(len(own) for own in batches)
    whole = hvd.allgather(torch.cat(batches[:2])).tolist()
    assert len({*whole}) == len(whole) == 20
    assert {*whole} | {*batches[2].tolist()} == {*range(21)}
    stream = type(
        "Stream", (torch.utils.data.IterableDataset,), {"__iter__": lambda self: iter(())}
    )
    with pytest.raises(ConfigError, match=r"share_batches.*stream"):
        hvd.share_batches(torch.utils.data.DataLoader(stream()))


@pytest.mark.ranks(1, 2)
def test_one_call_trains_as_one_process(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Batch norm, scores and what is printed, too."""
    monkeypatch.setattr(sys, "stdout", sys.stdout)
    nn, data = torch.nn, torch.utils.data

    def train_all(together: bool) -> Any:
        torch.manual_seed(hvd.rank() if together else 0)
        norm = nn.Sequential(nn.BatchNorm2d(4), nn.ReLU())
        net = nn.Sequential(nn.Conv2d(2, 4, 3), norm, nn.Flatten(), nn.Linear(64, 3))
        optimizer = sgd(net)
        loader = data.DataLoader(data.TensorDataset(*samples()), batch_size=12)
        if together:
            loader = hvd.use_all_ranks(net, optimizer, loader)
        for x, y in loader:
            optimizer.zero_grad()
            nn.functional.cross_entropy(net(x), y).backward()
            optimizer.step()
        return net.eval()(samples()[0])

    wanted, found = train_all(False), train_all(True)
    print("said")
    torch.testing.assert_close(found, wanted, atol=1e-4, rtol=1e-4)
    assert torch.equal(hvd.broadcast(found, 0), found), "a score is the same on all ranks"
    assert capsys.readouterr().out == ("" if hvd.rank() else "said\n")


@pytest.mark.core
@pytest.mark.ranks(3)
def test_adasum_requires_a_power_of_two_of_ranks() -> None:
    with pytest.raises(CollectiveError, match="2, 4, 8"):
        hvd.allreduce(torch.ones(3), op=hvd.Adasum)


@pytest.mark.ranks(1, 2, 4)
def test_adasum_adds_what_has_nothing_in_common() -> None:
    size = hvd.size()
    own = torch.zeros(size)
    own[hvd.rank()] = 1
    assert hvd.allreduce(own, op=hvd.Adasum).tolist() == [1] * size
    assert hvd.allreduce(torch.ones(2), op=hvd.Adasum).tolist() == [1, 1]


def loop(folder: Path, epochs: int) -> Any:
    """A loop with dropout that saves after each epoch."""
    x, y = samples()
    own = slice(hvd.rank(), None, hvd.size())
    module = make()
    torch.manual_seed(5 + hvd.rank())
    optimizer = hvd.DistributedOptimizer(torch.optim.Adam(module.parameters(), 0.01))
    state = hvd.State(folder, model=module, optimizer=optimizer, epoch=0, best={"a": (1, 0.5)})
    state.restore()
    while state.epoch < epochs:
        optimizer.zero_grad()
        outputs = module(torch.nn.functional.dropout(x[own], 0.3))
        torch.nn.functional.cross_entropy(outputs, y[own]).backward()
        optimizer.step()
        state.epoch += 1
        state.commit()
    return flat(module)


def test_a_loop_goes_on_to_the_bit(shared_folder: Path) -> None:
    whole = loop(shared_folder / "whole", 6)
    loop(shared_folder / "parts", 3)
    assert torch.equal(loop(shared_folder / "parts", 6), whole)
    files = sorted(path.name for path in (shared_folder / "parts").glob("step-*"))
    assert len(files) == 3, "the newest ones stay"


@pytest.mark.parametrize(
    ("act", "said"),
    [
        (lambda o: hvd.DistributedOptimizer(o, strategy="zero"), "mpidl train"),
        (lambda o: hvd.DistributedOptimizer(o, strategy="hogwild"), "(?s)asynchronous.*from_torch"),
        (lambda o: fleet.distributed_optimizer(o), "from_torch"),
        (lambda o: fleet.DistributedOptimizer(o, make()), "from_torch"),
        (lambda o: hvd.DistributedOptimizer(o, strategy="local"), "local_sgd"),
        (
            lambda o: hvd.DistributedOptimizer(o, backward_passes_per_step=0),
            "backward_passes_per_step.* 0",
        ),
        (lambda o: hvd.DistributedOptimizer(o, process_set=hvd.ProcessSet([0])), "add_process_set"),
    ],
)
def test_what_cannot_be_done_is_refused(act: Callable[[Any], Any], said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        act(sgd(make()))


@pytest.mark.core("True")
@pytest.mark.slow
@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("measures", [False, True])
def test_ranks_that_run_out_of_batches_join(measures: bool) -> None:
    """Rank r has 2 r batches; the mean counts zeros for the ranks that have none left."""
    x, y = samples()
    rank, size = hvd.rank(), hvd.size()
    loss_of = torch.nn.functional.cross_entropy
    module, reference = make(), make()
    optimizer = hvd.DistributedOptimizer(sgd(module), module.named_parameters())
    plain = sgd(reference)

    def step(number: int, ranks: range) -> None:
        plain.zero_grad()
        own = [index + number for index in ranks]
        (loss_of(reference(x[own]), y[own]) * len(ranks) / size).backward()
        plain.step()

    for epoch in range(2):
        for number in range(1 + 2 * rank):
            optimizer.zero_grad()
            one = slice(rank + number, rank + number + 1)
            loss = loss_of(module(x[one]), y[one])
            loss.backward()
            optimizer.step()
            if measures:
                active = size - (number + 1) // 2
                assert hvd.allreduce(torch.tensor(1.0), op=hvd.Sum) == active
        assert hvd.join() == size - 1
        for number in range(2 * size - 1):
            step(number, range((number + 1) // 2, size))
        torch.testing.assert_close(flat(module), flat(reference), msg=f"epoch {epoch}")
    assert hvd.allreduce(torch.tensor(rank), op=hvd.Max) == size - 1


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
def test_gradients_of_16_bit_parameters_are_averaged(dtype):
    weight = torch.nn.Parameter(torch.zeros(3, dtype=dtype))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weight], 1.0))
    (weight * (hvd.rank() + 1)).sum().backward()
    optimizer.step()
    assert weight.tolist() == [-(hvd.size() + 1) / 2] * 3
