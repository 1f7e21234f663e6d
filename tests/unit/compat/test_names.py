"""Former names work, and warn where the program has them."""

from __future__ import annotations

import importlib
import subprocess
import sys
import warnings
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import pytest

from mpidl import fleet
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.collectives import send
from mpidl.compat.names import FormerAttribute
from mpidl.compat.rows import Call, Name, find
from mpidl.compat.tables import CALLS, NAMES, names_of
from mpidl.environment import RANK_VARIABLES
from mpidl.nn import BatchNorm, Conv2D, Dense, Layer, LossResult, Model, ParameterSpec, ReLU
from mpidl.optim import SGD, Adam, AdamW, Optimizer

pytestmark = pytest.mark.ci

OUTDATED = r"mpidl 0\.\d"


def outdated() -> Any:
    """A block in which a former name warns."""
    return pytest.warns(DeprecationWarning, match=OUTDATED)


def former_names() -> Iterator[tuple[str, str, Name]]:
    for place in NAMES:
        for old, row in names_of(place).items():
            yield place, old, row


def former_calls() -> Iterator[tuple[str, Call]]:
    yield from CALLS.items()


@pytest.mark.parametrize(("place", "old", "row"), [*former_names()])
def test_each_former_name_is_there(place: str, old: str, row: Name) -> None:
    """And what it stands for."""
    if row.by:
        assert find(row.by) is not None
    module, _, kind = place.partition(":")
    if not kind:
        with outdated():
            assert getattr(importlib.import_module(module), old)
    else:
        assert isinstance(vars(find_callable(module, kind))[old], FormerAttribute)


def find_callable(package: str, name: str) -> Any:
    """A class or function of a package, public or not."""
    importlib.import_module(package)
    getattr(importlib.import_module("mpidl"), name, None)  # imports the module of a public name
    found = [
        kind
        for module in list(sys.modules.values())
        if isinstance(module, ModuleType)
        and module.__name__.startswith(package)
        and callable(kind := getattr(module, name, None))
    ]
    return found[0]


@pytest.mark.parametrize(("place", "row"), [*former_calls()])
def test_each_former_signature_is_taken(place: str, row: Call) -> None:
    package, _, name = place.partition(":")
    owner, _, method = name.rpartition(".")
    function = find_callable(package, owner or name)
    if owner and not (function := getattr(function, method, None)):
        pytest.skip("each subclass defines this method itself")
    assert getattr(function, "__func__", function).former is row
    assert not row.by or callable(find(row.by))


def test_the_warning_names_the_line_of_the_program(tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text("from mpidl.nn import ReLU\nfrom mpidl.nn import Positions\nPositions()\n")
    done = subprocess.run([sys.executable, program], capture_output=True, text=True, check=True)
    (line, code) = done.stderr.splitlines()
    assert line.startswith(f"{program}:2: DeprecationWarning: mpidl.nn.Positions is outdated")
    assert "use PositionalEmbedding" in line
    assert code.strip() == "from mpidl.nn import Positions"


def test_one_rank_warns_unless_warnings_are_errors(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(RANK_VARIABLES[0], "1")
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        assert BatchNorm(synchronised=False).needs_collective is False  # type: ignore[call-arg]
    assert said == []
    with warnings.catch_warnings(), pytest.raises(DeprecationWarning, match="'synchronized'"):
        warnings.simplefilter("error")
        BatchNorm(synchronised=False)  # type: ignore[call-arg]


def test_wrong_arguments_are_refused_as_before() -> None:
    with pytest.raises(TypeError, match="'sinchronised'"):
        BatchNorm(sinchronised=False)  # type: ignore[call-arg]
    with pytest.raises(TypeError, match="missing 1 required"):
        send(np.zeros(1), comm=None)  # type: ignore[call-arg, arg-type]


def test_errors_of_the_function_itself_are_not_taken_for_former_arguments() -> None:
    class Broken(Optimizer):
        def bind(self, parameters: Any) -> None:
            raise TypeError("from within")

        def _update(self, lr: Any) -> None: ...

    with pytest.raises(TypeError, match="from within"):
        Broken(None, NumpyOps())  # type: ignore[arg-type]


def test_attributes_that_became_options_can_be_read_and_set() -> None:
    model = Model([Dense(2)], (3,), NumpyOps())
    optimizer: Any = SGD(model.parameters, model.ops, momentum=0.5)
    with outdated():
        assert optimizer.momentum == 0.5
    with outdated():
        optimizer.momentum = 0.25
    assert optimizer.options == SGD.Options(momentum=0.25)


def test_adam_with_decoupled_decay_is_adamw() -> None:
    steps = []
    for kind, options in ((Adam, {"decoupled": True}), (AdamW, {})):
        model = Model([Dense(2)], (3,), NumpyOps())
        model.parameters.initialize(0)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            optimizer = kind(model.parameters, model.ops, weight_decay=0.1, **options)
        model.parameters.gradients[...] = 1
        optimizer.step(0.1)
        steps.append(np.array(model.parameters.values))
    np.testing.assert_array_equal(steps[0], steps[1])


def test_an_optimizer_of_a_program_names_its_buffers_as_before() -> None:
    class Heavy(Optimizer):
        def __init__(self, parameters: Any, ops: Any) -> None:
            super().__init__(parameters, ops, "velocity")  # type: ignore[call-arg]

        def _update(self, lr: Any) -> None:
            self.state["velocity"] += 1

    model = Model([Dense(2)], (3,), NumpyOps())
    with outdated():
        optimizer = Heavy(model.parameters, model.ops)
    optimizer.step(0.1)
    np.testing.assert_array_equal(optimizer.state["velocity"], 1)


def test_former_names_in_a_layer_of_a_program_have_their_effect() -> None:
    with outdated():

        class Waiting(Layer):
            kind = "waiting"
            synchronises = True

            def output_shape(self, shape: Any) -> Any:
                return shape

            def declare(self, shape: Any) -> list[ParameterSpec]:
                return [ParameterSpec("weight", shape, "ones")]

            def forward(self, x: Any, *, train: bool) -> Any:
                y = self.space.get("y", x.shape, x.dtype)  # type: ignore[attr-defined]
                y[...] = x * self._value("weight")  # type: ignore[attr-defined]
                return y, lambda dy: dy

    model = Model([Waiting()], (3,), NumpyOps())
    model.parameters.initialize(0)
    assert model.needs_collective
    with outdated():
        assert model.forward(np.ones((2, 3), np.float32))[0].sum() == 6


def test_parameters_have_former_names() -> None:
    parameters = Model([Conv2D(2, 3), BatchNorm()], (4, 4, 1), NumpyOps()).parameters
    for name, new in (("conv1.bias", "conv2d1.bias"), ("batchnorm1.running_var",) * 2):
        new = new.replace("batchnorm", "batch_norm")
        with outdated():
            assert np.shares_memory(parameters.value(name), parameters.value(new))
    with outdated():
        assert parameters.gradient("conv1.weight").shape == (3, 3, 1, 2)
    with pytest.raises(KeyError, match="conv9"):
        parameters.value("conv9.weight")


def test_options_of_strategies_have_former_names() -> None:
    with outdated():
        sync = fleet.DistributedStrategy("parameter_server", {"transport": "rma"}).settings()
    assert sync.strategy == "one_sided_server"
    with outdated():
        strategy: Any = fleet.DistributedStrategy(others={"compression": "topk", "topk_ratio": 0.1})  # type: ignore[call-arg]
    with outdated():
        assert strategy.settings().options.compression.options.ratio == 0.1


def test_programs_may_use_former_names_for_their_own_things() -> None:
    class Own(ReLU):
        def __init__(self) -> None:
            super().__init__()
            self.space = (3, 4)
            self.stored = 5

        def _value(self) -> int:
            return 6

    with warnings.catch_warnings():
        warnings.simplefilter("error")
        layer = Own()
        model = Model([layer, Dense(1)], (2,), NumpyOps())
        model.parameters.initialize(0)
        model.forward(np.ones((1, 2), np.float32))
        assert (layer.space, layer.stored, layer._value()) == ((3, 4), 5, 6)
    assert model.parameters.value("dense1.weight").shape == (2, 1)


def test_results_of_losses_are_made_in_the_former_way() -> None:
    losses = np.ones(4, np.float32)
    with outdated():
        result: Any = LossResult(np.zeros((4, 2)), losses, 2)  # type: ignore[arg-type]
    assert (result.count, result.total) == (4, 2)
    with outdated():
        assert result.width == 2


def test_strategy_names_of_fleet_can_be_indexed() -> None:
    with outdated():
        names = fleet.STRATEGIES
    assert names[0] == "allreduce" and names[2:4] == ("local_sgd", "gossip") and "gossip" in names
