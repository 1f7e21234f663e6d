"""In a user's loop, synchronized batch norm rejects ranks that are in different layers."""

import copy
from functools import partial

import pytest

from mpidl import distributed as dist
from mpidl.distributed.groups import resolve_group
from mpidl.errors import CollectiveError
from tests.support.raising import raises

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402
from torch.nn.functional import batch_norm  # noqa: E402

import mpidl.torch as hvd  # noqa: E402
from mpidl.torch.batches.norm import synchronize_module  # noqa: E402

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(3)]


class Paths(nn.Module):
    def __init__(self, make=lambda: nn.BatchNorm1d(3)):
        super().__init__()
        self.first = nn.Linear(3, 3)
        self.norms = nn.ModuleList(make() for _ in range(2))

    def forward(self, x, path):
        return self.norms[path](self.first(x))


class Rows(Paths):
    def __init__(self):
        super().__init__()
        self.register_buffer("table", torch.ones(2, 2, 3))

    def forward(self, x, path):
        return batch_norm(self.first(x), *self.table[path], training=True)


def stateless():
    return Paths(lambda: nn.BatchNorm1d(3, affine=False, track_running_stats=False))


@pytest.fixture(scope="module", autouse=True)
def world():
    hvd.init()
    yield
    hvd.shutdown()


@pytest.fixture
def x():
    return torch.randn(4, 3, generator=torch.Generator().manual_seed(dist.rank()))


def distribute(module, **options):
    optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
    loader = torch.utils.data.DataLoader(torch.ones(6), batch_size=6)
    hvd.use_all_ranks(module, optimizer, loader, quiet=False, **options)
    return module


@pytest.mark.parametrize(
    ("make", "name"), [(Paths, "norms.1"), (stateless, "norms.1"), (Rows, "from element 6")]
)
def test_layers_of_equal_size_are_distinguished(make, name, x):
    module = distribute(make())
    module(x, 1)
    with raises(CollectiveError, match=name):
        module(x, dist.rank() % 2)


def test_named_calls_may_be_pending_on_some_ranks(x):
    module = distribute(Paths())
    start = partial(hvd.allreduce_async, torch.ones(1), name="beside")
    handle = start() if dist.rank() else None
    module(x, 0).mean().backward()
    assert hvd.synchronize(start() if handle is None else handle) == 1
    assert len(set(dist.all_gather_object(resolve_group(None).negotiator.group.count))) == 1


def test_equal_modules_are_distinguished(x):
    modules = [distribute(Paths()) for _ in range(2)]
    with raises(CollectiveError, match="synchronized=False"):
        modules[dist.rank() % 2](x, 0)


def test_horovods_layers_have_the_names_of_their_optimizer(x):
    module = Paths(lambda: hvd.SyncBatchNorm(3))
    hvd.DistributedOptimizer(torch.optim.SGD(module.parameters(), 0.1), module.named_parameters())
    with raises(CollectiveError, match="norms.1"):
        module(x, dist.rank() % 2)


@pytest.mark.slow
@pytest.mark.parametrize("make", [Paths, stateless, Rows])
def test_a_layer_keeps_its_name_if_only_some_ranks_compile_it(make, x):
    module = distribute(make())
    run = module if dist.rank() else torch.compile(module, backend="eager")
    for path in (0, 1, 0):
        run(x, path).sum().backward()
    with raises(CollectiveError, match="batch norm"):
        run(x, dist.rank() % 2)


def test_unsynchronized_ranks_may_take_different_paths(x, capsys):
    module = distribute(Paths(), synchronized=False)
    reference = copy.deepcopy(module)
    for each in (module, reference):
        each(x, dist.rank() % 2).sin().mean().backward()
    torch.testing.assert_close(list(module.buffers()), list(reference.buffers()))
    torch.testing.assert_close(module.first.weight.grad, hvd.allreduce(reference.first.weight.grad))
    assert "different values" not in capsys.readouterr().err


def test_a_layer_cannot_use_its_own_weight_on_only_some_ranks(x):
    module = distribute(Paths())
    replaced = {"norms.0.weight": torch.rand(3)} if dist.rank() else {}
    with raises(CollectiveError, match="as a function"):
        torch.func.functional_call(module, replaced, (x, 0))


def test_each_rank_may_assign_a_weight_from_outside(x):
    torch.manual_seed(0)
    module = Paths()
    gains = torch.rand(dist.size(), 3) + 0.5
    rows = hvd.allgather(x).requires_grad_()
    normalized = batch_norm(module.first(rows), None, None, training=True)
    (normalized * gains.repeat_interleave(len(x), 0)).sin().sum().backward()
    synchronize_module(module)
    module.norms[0].weight = nn.Parameter(gains[dist.rank()].clone())
    module(local := x.clone().requires_grad_(), 0).sin().sum().backward()
    torch.testing.assert_close(hvd.allgather(local.grad), rows.grad, atol=1e-4, rtol=1e-4)
