"""PyTorch modules on several ranks: what PyTorch alone does with the whole batch."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest

from mpidl import fleet
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.nn import Model
from mpidl.optim import SGD

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.mpi
BATCH, STEPS = 24, 50
FIELDS = {"picture": (8, 8, 3), "facts": (5,)}
SIZE = 8 * 8 * 3 + 5


class Net(torch.nn.Module):  # type: ignore[name-defined,misc]
    """Two inputs, and batch norm unless it is left out."""

    def __init__(self, norm: bool = True) -> None:
        super().__init__()
        nn = torch.nn
        norms = (nn.BatchNorm2d(6), nn.BatchNorm1d(11)) if norm else (nn.Identity(), nn.Identity())
        self.look = nn.Sequential(nn.Conv2d(3, 6, 3), norms[0], nn.ReLU(), nn.Conv2d(6, 6, 6))
        self.rest = nn.Sequential(norms[1], nn.Linear(11, 8), nn.Tanh(), nn.Linear(8, 1))

    def forward(self, picture: Any, facts: Any) -> Any:
        return self.rest(torch.cat([self.look(picture).flatten(1), facts], 1))


def pinball(outputs: Any, targets: Any) -> Any:
    error = targets - outputs
    return torch.maximum(0.7 * error, -0.3 * error).mean()


def batches() -> Iterator[tuple[Any, Any]]:
    rng = np.random.default_rng(0)
    weights = rng.standard_normal(5)
    for _ in range(STEPS):
        x = rng.standard_normal((BATCH, SIZE)).astype(np.float32)
        yield x, (x[:, -5:] @ weights).astype(np.float32)[:, None]


def train_alone(module: Any) -> tuple[list[float], dict[str, Any]]:
    """Losses and the state of the module after all steps."""
    optimizer, losses = torch.optim.SGD(module.parameters(), 0.02, 0.9), []
    for x, y in batches():
        optimizer.zero_grad()
        picture = x[:, :-5].reshape(-1, 8, 8, 3).transpose(0, 3, 1, 2).copy()
        outputs = module(torch.from_numpy(picture), torch.from_numpy(x[:, -5:].copy()))
        loss = pinball(outputs, torch.from_numpy(y))
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    return losses, module.state_dict()


def make_model(**options: Any) -> tuple[Any, Model]:
    from mpidl.adapter.module import TorchModule
    from mpidl.adapter.tensors import Arguments

    layer = TorchModule(lambda: Net(**options), "Net", Arguments(FIELDS, ("picture", "facts")))
    model = Model([layer], (SIZE,), NumpyOps())
    model.parameters.initialize(3)
    return layer, model


def train_together(context: Any, model: Model, name: str, **options: Any) -> list[float]:
    from mpidl.adapter.loss import TorchLoss

    fleet.init(name, **options)
    optimizer = fleet.distributed_optimizer(SGD(model.parameters, model.ops, momentum=0.9), model)
    loss, losses = TorchLoss(model.ops, pinball, "pinball"), []
    own = slice(context.rank * BATCH // context.size, (context.rank + 1) * BATCH // context.size)
    for x, y in batches():
        outputs, backward = model.forward(x[own], train=True)
        result = loss(outputs, y[own], optimizer.loss_divisor(len(y[own])))
        backward(result.gradient, optimizer.on_gradients_ready)
        sums = optimizer.step(0.02, loss=result.total, count=len(y[own]))
        losses.append(sums.loss / sums.count)
    optimizer.synchronize()
    return losses


@pytest.mark.ci
@pytest.mark.ranks(1, 2, 3)
def test_steps_equal_those_of_pytorch_alone(context: Any) -> None:
    layer, model = make_model()
    alone = Net()
    alone.load_state_dict(layer.module.state_dict())
    found = train_together(context, model, "allreduce")
    wanted, state = train_alone(alone)
    np.testing.assert_allclose(found, wanted, rtol=1e-5, atol=1e-5)
    for name, tensor in layer.module.state_dict().items():
        np.testing.assert_allclose(tensor, state[name], rtol=1e-4, atol=1e-5, err_msg=name)


@pytest.mark.slow
@pytest.mark.parametrize("stage", [1, 2, 3])
def test_partitioned_modules_learn_the_same(context: Any, stage: int) -> None:
    layer, model = make_model(norm=False)
    alone = Net(norm=False)
    alone.load_state_dict(layer.module.state_dict())
    found = train_together(context, model, "zero", stage=stage)
    np.testing.assert_allclose(found, train_alone(alone)[0], rtol=1e-5, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "options"),
    [("local_sgd", {"steps": 2}), ("gossip", {}), ("allreduce", {"compression": "topk"})],
)
def test_other_strategies_learn(context: Any, name: str, options: dict[str, Any]) -> None:
    _, model = make_model()
    losses = train_together(context, model, name, **options)
    assert np.mean(losses[-10:]) < 0.7 * np.mean(losses[:5])
