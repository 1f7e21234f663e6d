"""Loops of one's own are saved and go on to the bit, with every strategy, and elsewhere."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl import checkpoint as ckpt
from mpidl import fleet
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.errors import CheckpointError, ConfigError, NumericsError
from mpidl.fleet.stopping import stops
from mpidl.inference.predict import Predictor
from mpidl.models import build_layers
from mpidl.nn import CrossEntropy, Model
from mpidl.optim import SGD, Adam
from mpidl.sync import STRATEGIES, AsynchronousStrategy
from tests.support.raising import raises
from tests.support.strategies.fleet_choices import CHOICES
from tests.support.strategies.fleet_loop import make, train

pytestmark = pytest.mark.mpi
MORE: list[tuple[str, dict[str, Any]]] = [
    ("allreduce", {"compression": "topk"}),
    ("local_sgd", {"steps": 4, "slow_momentum": 0.5}),
    ("gossip", {"graph": "random", "push_sum": True}),
]


@pytest.fixture
def folder(context: Any) -> Iterator[Path]:
    """A folder that all ranks see."""
    made = Path(context.on_root(tempfile.mkdtemp, "making a folder", str))
    yield made
    context.barrier()
    context.on_root(lambda: shutil.rmtree(made), "cleaning up")


@pytest.mark.core("one_sided_server-options8")
@pytest.mark.slow
@pytest.mark.ranks(3)
@pytest.mark.parametrize(("name", "options"), CHOICES + MORE)
def test_a_resumed_loop_is_the_same_to_the_bit(
    context: Any, folder: Path, name: str, options: dict[str, Any]
) -> None:
    kind = STRATEGIES[name]
    fleet.init(name, **options)
    whole = make()
    train(whole, range(6), context.rank)
    saved = whole.save(folder / "run", rng=context.rank, epoch=2)
    apart = issubclass(kind, AsynchronousStrategy)
    if apart:  # nobody knows who takes which step: what was saved is compared
        resumed = make()
        found = resumed.resume(folder / "run")
    else:
        train(whole, range(6, 11), context.rank)
        resumed = make()
        found = resumed.resume(folder / "run")
        train(resumed, range(6, 11), context.rank)
        for one in (whole, resumed):
            one.synchronize()
    assert found is not None and found.path == saved and (apart or found.step == 6)
    assert found.values == {"rng": context.rank, "epoch": 2}
    np.testing.assert_array_equal(resumed.values(), whole.values())
    for key, array in whole.state.items():
        np.testing.assert_array_equal(resumed.state[key], array)
    state = resumed.model.parameters.state
    np.testing.assert_array_equal(state, whole.model.parameters.state)


@pytest.mark.ranks(1, 2, 3)
def test_on_other_ranks(context: Any, folder: Path) -> None:
    """What all had goes on; what was each rank's own does not, unless there are as many."""
    fleet.init("zero")
    everyone = make()
    train(everyone, range(3), context.rank)
    everyone.save(folder, 3, mine=context.rank, ours="x")
    values = np.array(everyone.values())
    part = context.comm.Split(int(context.rank > 0), context.rank)
    fleet.init("allreduce", comm=part)
    try:
        alone = make()
        found = alone.resume(folder)
    finally:
        fleet.init(comm=context.comm)
    assert found is not None and found.values["ours"] == "x"
    assert ("mine" in found.values) == (context.size == 1)
    np.testing.assert_array_equal(alone.values(), values)
    assert alone.optimizer.count == 3


def test_files_are_kept_and_replaced(context: Any, folder: Path) -> None:
    fleet.init()
    optimizer = make(own_statistics=False)
    assert optimizer.resume(folder / "none") is None and optimizer.resume(folder) is None
    for step in (1, 2, 3):
        optimizer.save(folder / "run", step, keep=2)
    context.barrier()
    kept = [ckpt.step_in_name(path) for path in ckpt.list_checkpoints(folder / "run")]
    assert kept == [3, 2]
    found = optimizer.resume(folder / "run" / "step-00000002.h5")
    assert found is not None and found.step == 2
    optimizer.save(folder / "run", 2)  # another course: what is newer does not count any more
    context.barrier()
    assert len(ckpt.list_checkpoints(folder / "run")) == 1
    for step in (7, 8):
        assert optimizer.save(folder / "one.h5", step) == folder / "one.h5"
    found = optimizer.resume(folder / "one.h5")
    assert found is not None and found.step == 8


def test_what_cannot_be_saved_or_resumed_is_refused(context: Any, folder: Path) -> None:
    fleet.init()
    optimizer = make(own_statistics=False)
    with pytest.raises(ConfigError, match=r"\bthing .*object"):
        optimizer.save(folder, thing=object())
    saved = optimizer.save(folder)
    with raises(CheckpointError, "batch_norm1", file=saved):
        make().resume(folder)
    with raises(CheckpointError, "optimizer.*SGD", file=saved):
        make(own_statistics=False, kind=SGD).resume(folder)
    optimizer.model.parameters.values[0] = np.nan
    with pytest.raises(NumericsError, match=r"dense1\.\w+ .*finite"):
        optimizer.save(folder / "other")
    context.barrier()
    assert not ckpt.list_checkpoints(folder / "other")


def test_a_known_model_predicts_and_another_says_why_not(context: Any, folder: Path) -> None:
    fleet.init()
    model = Model(build_layers("mlp", (6,), 3, {"hidden": (16,)}), (6,), NumpyOps())
    loss, plain = CrossEntropy(model.ops), Adam(model.parameters, model.ops)
    fleet.distributed_optimizer(plain, model, loss=loss).save(folder / "known")
    x = np.random.default_rng(0).standard_normal((5, 6)).astype(np.float32)
    found = Predictor(folder / "known", context).predict({"x": x})
    np.testing.assert_array_equal(found["label"], model.forward(x)[0].argmax(axis=1))
    model.layers[-1].forward = model.layers[-1].forward  # as a program that patches a layer
    saved = fleet.distributed_optimizer(plain, model).save(folder / "unknown")
    with raises(CheckpointError, "dense2", file=saved):
        Predictor(folder / "unknown", context)


def test_all_ranks_stop_after_the_same_step(context: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    fleet.init("local_sgd", steps=3)
    optimizer = make()
    monkeypatch.setattr(stops, "agreed", False)
    monkeypatch.setattr(type(stops), "requested", property(lambda self: context.rank == 0))
    monkeypatch.setattr(stops, "listen", lambda after: None)
    ends = []
    for step in range(4):
        train(optimizer, [step], context.rank)
        ends.append(fleet.should_stop())
    assert ends == [False, False, True, True]
