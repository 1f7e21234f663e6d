"""A collective that overwrites a tensor of autograd fails a later `backward` that needs it."""

import pytest

import mpidl.distributed as dist
from mpidl import collectives

torch = pytest.importorskip("torch")
import mpidl.torch as hvd  # noqa: E402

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
}


@pytest.fixture(autouse=True)
def world():
    hvd.init()


@pytest.fixture
def weight(context):
    return torch.tensor([0.5, 2.0 + context.rank], requires_grad=True)


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("saved", ["result", "input"])
def test_a_backward_pass_that_needs_the_old_value_fails(saved, call, form, weight, context):
    mean = weight.square().mean()
    loss = mean.sqrt() if saved == "result" else mean.log()
    CALLS[call](FORMS[form](loss if saved == "result" else mean), context)
    with pytest.raises(RuntimeError, match="inplace"):
        loss.backward()


@pytest.mark.parametrize("call", CALLS)
def test_a_parameter_cannot_be_overwritten_between_the_passes(call, weight, context):
    loss = weight.square().mean()
    CALLS[call](weight, context)
    with pytest.raises(RuntimeError, match="inplace"):
        loss.backward()


@pytest.mark.parametrize("call", CALLS)
def test_correct_programs_keep_their_gradients(call, weight, context):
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
    weight.grad = None
    loss.backward()
    assert torch.equal(weight.grad, weight)
    with torch.inference_mode():
        reduce(ones := torch.ones(1), context)
    assert ones.item() == context.size
