"""PyTorch modules as layers."""

from __future__ import annotations

from functools import partial
from itertools import pairwise
from typing import Any

import numpy as np
import pytest

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.base.log import route_messages
from mpidl.errors import ConfigError
from mpidl.models.summary import say_remarks
from mpidl.nn import Dense, Flatten, Model, MSELoss
from mpidl.testing import check_gradients
from tests.support.raising import raises

torch = pytest.importorskip("torch")
nn = torch.nn
from mpidl.adapter.module import TorchModule  # noqa: E402
from mpidl.adapter.state import joined, parts_of, stored  # noqa: E402
from mpidl.adapter.tensors import Arguments  # noqa: E402  (needs PyTorch)

pytestmark = pytest.mark.ci


@pytest.fixture(params=["numpy", "device", "cupy"])
def ops(request: pytest.FixtureRequest) -> Any:
    """Every backend on which a program can build a module."""
    name = {"device": "torch_ops", "cupy": "cupy_with_torch"}.get(request.param)
    return request.getfixturevalue(name) if name else NumpyOps()


class Odd(nn.Module):  # type: ignore[name-defined,misc]
    """Tied, complex, frozen and unused parameters, and a buffer that its code replaces."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Linear(4, 4)
        self.second = nn.Linear(4, 4)
        self.second.weight = self.first.weight
        self.phase = nn.Parameter(torch.randn(4, dtype=torch.complex64))
        self.frozen = nn.Parameter(torch.ones(4), requires_grad=False)
        self.unused = nn.Linear(2, 2)
        self.register_buffer("seen", torch.zeros(1))
        self.register_buffer("table", torch.arange(4) + 2**40)

    def forward(self, x: Any) -> Any:
        if self.training:
            self.seen = self.seen + len(x)
        return (self.second(torch.tanh(self.first(x))) * self.phase).abs() * self.frozen


def model(
    ops: Any, make: Any = Odd, shape: tuple[int, ...] = (4,), **options: Any
) -> tuple[Any, Model]:
    layer = TorchModule(make, **options)
    made = Model([layer], shape, ops)
    made.parameters.initialize(0)
    return layer, made


@pytest.mark.environments("host", "cupy")
def test_parameters_and_gradients_are_those_of_the_module(
    ops: Any, rng: np.random.Generator
) -> None:
    layer, made = model(ops)
    x = rng.standard_normal((5, 4)).astype(np.float32)
    outputs, backward = made.forward(x, train=True)
    final: list[tuple[int, int]] = []
    backward(outputs.copy(), lambda start, stop: final.append((start, stop)))
    layer.refresh()
    alone = Odd()
    alone.load_state_dict(layer.module.state_dict())
    y = alone(torch.from_numpy(x))
    np.testing.assert_allclose(ops.to_host(outputs), y.detach(), rtol=1e-6)
    y.backward(y.detach())
    for name, parameter in alone.named_parameters():
        if parameter.requires_grad:
            own = ops.to_host(made.parameters.gradient(f"torch1.{name}"))
            wanted = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
            np.testing.assert_allclose(own, stored(wanted), rtol=1e-5, atol=1e-6, err_msg=name)
    said: list[str] = []
    with route_messages(said.append):
        say_remarks(made)
    assert "not trained: unused.weight, unused.bias" in said[0]
    assert final[0][1] == made.parameters.slots["torch1.unused.bias"].stop
    assert final[-1][0] == 0 and all(after[1] <= before[0] for before, after in pairwise(final))
    assert "torch1.frozen" in made.parameters.state_slots
    assert ops.to_host(made.parameters.value("torch1.seen")) == 5  # the replaced buffer


@pytest.mark.core("cupy")
@pytest.mark.environments("host", "cupy")
def test_state_that_is_loaded_reaches_the_module(ops: Any) -> None:
    layer, made = model(ops)
    y, backward = made.forward(np.zeros((3, 4), np.float32), train=True)
    backward(y)
    state, values = made.parameters.state.copy(), made.parameters.values.copy()
    other, second = model(ops)
    second.parameters.initialize(7)
    second.parameters.state[...], second.parameters.values[...] = state, values
    x = np.ones((2, 4), np.float32)
    first, again = (ops.to_host(one.forward(x)[0]) for one in (made, second))
    np.testing.assert_array_equal(first, again)
    for name, tensor in layer.module.state_dict().items():
        assert torch.equal(tensor, other.module.state_dict()[name]), name
    assert other.module.table[0] == 2**40


@pytest.mark.core
@pytest.mark.parametrize("dtype", ["int64", "int32", "uint8", "bool"])
def test_whole_numbers_are_stored_exactly(dtype: str) -> None:
    kind = getattr(torch, dtype)
    ends = (0, 1) if dtype == "bool" else (torch.iinfo(kind).min, torch.iinfo(kind).max, 1)
    tensor = torch.tensor(ends, dtype=kind)
    assert torch.equal(joined(parts_of(tensor).float()), tensor.long())


@pytest.mark.environments("host", "cupy")
def test_random_masks_follow_from_seed_step_and_micro_batch(ops: Any) -> None:
    _, made = model(ops, lambda: nn.Sequential(nn.Linear(4, 64), nn.Dropout(0.5)))
    x = np.ones((2, 4), np.float32)

    def masks(*key: int) -> Any:
        made.runtime.key = key
        return ops.to_host(made.forward(x, train=True)[0]) == 0

    first = masks(0, 1, 0)
    torch.rand(3)  # what the program draws besides has no effect
    assert np.array_equal(first, masks(0, 1, 0))
    for other in ((1, 1, 0), (0, 2, 0), (0, 1, 1)):
        assert not np.array_equal(first, masks(*other))


@pytest.mark.slow
def test_compiled_modules_share_statistics_as_others(
    rng: np.random.Generator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend="eager"))
    x, ends, calls = rng.random((6, 4), np.float32), [], []
    for compiled in (False, True):
        _, made = model(
            NumpyOps(), lambda: nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3)), compile=compiled
        )
        made.runtime.reduce = lambda sums: calls.append(np.multiply(sums, 2, out=sums))
        for _ in range(2):
            y, backward = made.forward(x, train=True)
            backward(y * x[:, :3])
        ends.append(made.parameters.gradients.copy())
    np.testing.assert_allclose(*ends, rtol=1e-5)
    assert len(calls) == 8  # forward and backward, in each pass


def test_without_a_compiler_a_module_is_not_compiled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    monkeypatch.delenv("CXX", raising=False)
    with raises(ConfigError, r"C\+\+ compiler", setting="model.compile"):
        model(NumpyOps(), lambda: nn.Linear(4, 4), compile=True)


def test_gradients_among_other_layers() -> None:
    def make() -> Any:
        return nn.Sequential(nn.Conv2d(2, 3, 2), nn.Tanh(), nn.BatchNorm2d(3))

    check_gradients([TorchModule(make), Flatten(), Dense(2)], (4, 3, 2))


def test_lazy_parameters_get_their_shape() -> None:
    layer, made = model(NumpyOps(), lambda: nn.Sequential(nn.LazyLinear(3), nn.LazyBatchNorm1d()))
    assert made.parameters.value("torch1.0.weight").shape == (3, 4)
    assert made.parameters.value("torch1.0.weight").any()
    assert torch.equal(layer.module[1].running_mean, torch.zeros(3))


@pytest.mark.environments("host", "cupy")
def test_fields_reach_the_arguments_of_their_names(ops: Any, rng: np.random.Generator) -> None:
    class Two(nn.Module):  # type: ignore[name-defined,misc]
        def __init__(self) -> None:
            super().__init__()
            self.words, self.look = nn.Embedding(9, 3), nn.Conv2d(2, 3, 2)

        def forward(self, image: Any, words: Any) -> Any:
            return self.look(image).mean((2, 3)) + self.words(words).sum(1)

    arguments = Arguments({"image": (3, 4, 2), "words": (5,)}, ("image", "words"))
    layer, made = model(ops, Two, (29,), arguments=arguments)
    image, words = rng.standard_normal((2, 3, 4, 2)).astype(np.float32), rng.integers(0, 9, (2, 5))
    found = made.forward(np.concatenate([image.reshape(2, -1), words], 1).astype(np.float32))[0]
    theirs = torch.from_numpy(image.transpose(0, 3, 1, 2).copy()), torch.from_numpy(words)
    wanted = layer.module.cpu()(*theirs).detach()
    np.testing.assert_allclose(ops.to_host(found), wanted, rtol=1e-5)


@pytest.mark.environments("host", "cupy")
def test_a_step_in_16_bits_trains_parameters_of_32(ops: Any, rng: np.random.Generator) -> None:
    _, made = model(ops, lambda: nn.Linear(4, 4))
    x = rng.standard_normal((8, 4)).astype(np.float32)
    exact = ops.to_host(made.forward(x)[0]).copy()
    made.runtime.precision = "bfloat16"
    outputs, backward = made.forward(x, train=True)
    assert 0 < np.abs(ops.to_host(outputs) - exact).max() < 0.05
    backward(MSELoss(made.ops)(outputs, x, 8).gradient)
    assert made.parameters.gradients.dtype == np.float32
    assert ops.to_host(made.parameters.gradients).any()


class Growing(nn.Module):  # type: ignore[name-defined,misc]
    """Its parameter has another shape in each pass, or each time that it is made."""

    made = 0

    def __init__(self, how: str) -> None:
        super().__init__()
        Growing.made += how == "made"
        self.how, self.scale = how, nn.Parameter(torch.ones(1 + Growing.made))
        self.passes = 0

    def forward(self, x: Any) -> Any:
        self.passes += 1
        if self.how == "passed":
            self.scale = nn.Parameter(torch.ones(1 + self.passes))
        if self.how == "resized" and len(x) == 3:
            self.scale.data = torch.ones(4)
        return x * self.scale[:1]


@pytest.mark.slow
def test_a_parameter_that_gets_another_shape_in_training_is_named() -> None:
    _, made = model(NumpyOps(), lambda: Growing("resized"))
    y, backward = made.forward(np.ones((3, 4), np.float32), train=True)
    with pytest.raises(ConfigError, match=r"shape \(1,\).*\(4,\)"):
        backward(y)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: Growing("passed"), r"forward.*scale.*\(1,\)"),
        (lambda: Growing("made"), r"scale.*\(\d+,\).*\(\d+,\)"),
        (lambda: nn.Linear(5, 2), r"batch.*\(2, 4\).*RuntimeError"),
        (lambda: nn.LSTM(4, 2), "returns tuple"),
        (lambda: nn.Flatten(0), r"returns \(8,\)"),
    ],
)
def test_a_module_that_fails_on_a_first_batch_is_refused(make: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        model(NumpyOps(), make)
