"""A collective that overwrites a tensor of autograd warns if a later `backward` needs it."""

import pytest

import mpidl.distributed as dist
from mpidl import collectives
from mpidl.log import logger
from mpidl.patches.lookup import MissingName

torch = pytest.importorskip("torch")
import mpidl.torch as hvd  # noqa: E402
from mpidl.collectives import overwrites  # noqa: E402
from mpidl.patches import private  # noqa: E402

pytestmark = [pytest.mark.mpi]
CALLS = {
    "collectives": lambda x, context: collectives.all_reduce(x, comm=context),
    "distributed": lambda x, context: dist.all_reduce(x),
    "horovod": lambda x, context: hvd.allreduce_(x, op=hvd.Sum),
}
FORMS = {
    "itself": lambda loss: loss,
    "view": lambda loss: loss.view(1),
    "detach": lambda loss: loss.detach(),
    "data": lambda loss: loss.data,
}


@pytest.fixture
def warnings(monkeypatch):
    hvd.init()
    texts = []
    monkeypatch.setattr(logger, "shared_warning", texts.append)
    overwrites._warn_once.cache_clear()
    overwrites._searched_sites.clear()
    return texts


@pytest.fixture
def weight(context):
    return torch.tensor([0.5, 2.0 + context.rank], requires_grad=True)


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("saved", ["result", "input"])
def test_a_wrong_gradient_gets_one_warning(saved, call, form, weight, warnings, context):
    for _ in range(2):
        mean = weight.square().mean()
        loss = mean.sqrt() if saved == "result" else mean.log()
        (expected,) = torch.autograd.grad(loss, weight, retain_graph=True)
        CALLS[call](FORMS[form](loss if saved == "result" else mean), context)
        assert not torch.allclose(torch.autograd.grad(loss, weight)[0], expected)
    assert len(warnings) == 1 and "test_overwritten_tensors.py" in warnings[0]


@pytest.mark.parametrize("call", CALLS)
def test_correct_programs_get_no_warning(call, weight, warnings, context):
    reduce = CALLS[call]
    loss = weight.square().mean().sqrt()
    reduce(loss.detach().clone(), context)
    loss.backward()
    reduce(loss, context)
    reduce(weight.grad, context)
    reduce(weight, context)
    reduce(weight.data, context)
    loss = weight.square().mean()  # a mean saves nothing
    reduce(loss.detach(), context)
    with torch.no_grad():
        reduce(loss, context)
    loss.backward()
    assert not warnings


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("name", ["storage_use_count", "tensor_use_count"])
def test_a_pytorch_without_use_counts_warns_only_of_attached_tensors(
    name, call, weight, warnings, context, monkeypatch
):
    monkeypatch.setattr(private, name, MissingName(name, "count"))
    mean = weight.square().mean()
    loss = mean.log()
    CALLS[call](mean.detach(), context)
    assert mean.item() == sum(0.125 + (2 + rank) ** 2 / 2 for rank in range(context.size))
    loss.backward(retain_graph=True)
    assert not warnings
    CALLS[call](mean, context)
    loss.backward()
    assert len(warnings) == 1
