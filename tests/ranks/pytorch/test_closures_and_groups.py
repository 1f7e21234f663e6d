"""Closures under Horovod's optimizer, its copies, and batch norm in small groups."""

import copy
import pickle
from contextlib import nullcontext

import pytest

from mpidl.base.log import logger
from mpidl.errors import ConfigError
from tests.support.raising import raises

torch = pytest.importorskip("torch")
import mpidl.torch as hvd  # noqa: E402

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(3)]


@pytest.fixture
def logged(monkeypatch):
    """Return a function that counts the messages of rank 0 that contain a term."""
    hvd.init()
    texts = []
    for level in ("notice", "warning", "shared_warning"):
        monkeypatch.setattr(logger, level, texts.append)
    yield lambda term: hvd.broadcast_object(sum(term in text for text in texts))
    hvd.shutdown()


def fit(op=None, *, synchronizes=False, skips=False, reduces_loss=False):
    torch.manual_seed(0)
    x = torch.randn(24, 3, dtype=torch.float64)
    net = torch.nn.Sequential(torch.nn.Linear(3, 2), torch.nn.Tanh()).double()
    optimizer = torch.optim.LBFGS(net.parameters(), max_iter=4, line_search_fn="strong_wolfe")
    part = x
    if op is not None:
        part = x[hvd.rank() :: hvd.size()]
        optimizer = hvd.DistributedOptimizer(optimizer, net.named_parameters(), op=op)

    def closure():
        optimizer.zero_grad()
        loss = (net(part) - part[:, :2].sin()).square().sum() / len(x if op == hvd.Sum else part)
        loss.backward()
        if synchronizes:
            optimizer.synchronize()
        return hvd.allreduce(loss.detach(), op=op) if reduces_loss else loss

    for _ in range(2):
        with optimizer.skip_synchronize() if skips else nullcontext():
            optimizer.step(closure)
    return torch.cat([p.detach().ravel() for p in net.parameters()])


@pytest.mark.parametrize("op", [hvd.Sum, hvd.Average])
@pytest.mark.parametrize("skips", [False, True])
@pytest.mark.parametrize("synchronizes", [False, True])
def test_a_closure_is_reduced_once(op, synchronizes, skips, logged):
    assert torch.allclose(fit(op, synchronizes=synchronizes, skips=skips), fit(), atol=1e-9)
    assert logged("are summed over 3 ranks") == (op == hvd.Sum)


def test_synchronizing_before_a_closure_does_not_cover_its_gradients():
    weight = torch.nn.Parameter(torch.zeros(1))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weight], lr=1.0))

    def closure():
        weight.grad = torch.full((1,), float(hvd.rank()))
        return weight.sum()

    weight.sum().backward()
    optimizer.synchronize()
    with optimizer.skip_synchronize():
        optimizer.step(closure)
    assert weight.item() == -(hvd.size() - 1) / 2


def test_a_loss_must_not_be_summed_twice(logged):
    assert torch.allclose(fit(hvd.Average, reduces_loss=True), fit(), atol=1e-9)
    with raises(ConfigError, match="same loss"):
        fit(hvd.Sum, reduces_loss=True)


def test_a_step_after_synchronize_does_not_sum_again(logged):
    weight = torch.nn.Parameter(torch.zeros(1))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weight], lr=1.0), op=hvd.Sum)
    weight.sum().backward()
    optimizer.synchronize()
    with pytest.warns(UserWarning, match="skip_synchronize"):
        optimizer.step()
    assert weight.item() == -hvd.size()


@pytest.mark.parametrize("duplicate", [copy.deepcopy, lambda x: pickle.loads(pickle.dumps(x))])
def test_a_copied_optimizer_works_after_it_is_wrapped_again(duplicate, logged):
    def step(net, optimizer):
        optimizer.zero_grad()
        net(torch.full((2,), hvd.rank() + 1.0)).square().sum().backward()
        optimizer.step()

    net = torch.nn.Linear(2, 1)
    optimizer = hvd.DistributedOptimizer(torch.optim.Adam(net.parameters()))
    step(net, optimizer)
    twin, copied = duplicate((net, optimizer))
    with raises(ConfigError, match="DistributedOptimizer"):
        step(twin, copied)
    step(twin, hvd.DistributedOptimizer(copied))
    step(net, optimizer)
    assert torch.equal(twin.weight, net.weight)


class Groups(torch.nn.Module):
    def __init__(self, divide):
        super().__init__()
        self.inner = torch.nn.BatchNorm1d(2)
        self.divide = divide

    def forward(self, x):
        return torch.cat([self.inner(group) for group in self.divide(x)])


DIVISIONS = {
    "whole": lambda x: [x],
    "twice": lambda x: [x, x.square()],
    "split": lambda x: x.split(4),
    "chunk": lambda x: x.chunk(2),
}


@pytest.mark.parametrize("division", DIVISIONS)
@pytest.mark.parametrize("synchronized", [False, True])
def test_ghost_batch_norm_is_rejected(division, synchronized, logged):
    torch.manual_seed(0)
    net = Groups(DIVISIONS[division])
    sgd = torch.optim.SGD(net.parameters(), 0.1)
    loader = torch.utils.data.DataLoader(torch.randn(48, 2), batch_size=24)
    loader = hvd.use_all_ranks(net, sgd, loader, quiet=False, synchronized=synchronized)
    is_ghost = synchronized and division in ("split", "chunk")
    with raises(ConfigError, match="synchronized=False") if is_ghost else nullcontext():
        for x in loader:
            net(x).exp().mean().backward()
            sgd.step()
    assert logged("'inner' joins the samples of 3 ranks") == (synchronized and not is_ghost)


@pytest.mark.usefixtures("logged")
def test_a_scripted_batch_norm_may_keep_the_statistics_of_its_rank():
    scripted = torch.jit.script(torch.nn.BatchNorm1d(2))
    mean = torch.zeros(2)
    net = torch.nn.Sequential(scripted, torch.nn.Linear(2, 1))
    sgd = torch.optim.SGD(net.parameters(), 0.1)
    loader = torch.utils.data.DataLoader(torch.arange(96.0).view(48, 2), batch_size=12)
    for x in hvd.use_all_ranks(net, sgd, loader, quiet=False, synchronized=False):
        net(x).square().mean().backward()
        sgd.step()
        mean = 0.9 * mean + 0.1 * x.mean(0)
    torch.testing.assert_close(scripted.running_mean, mean)
