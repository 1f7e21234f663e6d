"""Subclasses that were written for 0.10.0 keep their own attributes and their way of copying."""

import copy
import re
import threading
from dataclasses import dataclass

import numpy as np
import pytest

import mpidl
from mpidl import data, nn
from mpidl.collectives import Group
from mpidl.distributed import ProcessGroup
from mpidl.inference.trained_model import TrainedModel
from mpidl.sync import Strategy
from mpidl.task import Task
from tests.paths import ROOT

pytestmark = pytest.mark.ci
X = np.eye(3, dtype=np.float32)


def build(kind=nn.Model):
    model = kind([nn.Dense(2)], (3,), mpidl.create_ops("numpy"))
    model.parameters.initialize(0)
    return model


@pytest.fixture
def predictor(tmp_path):
    return mpidl.Predictor(mpidl.save_model(tmp_path / "model.h5", build()), mpidl.init())


def test_a_trained_model_does_not_use_the_attributes_of_a_subclass(predictor):
    model = TrainedModel(predictor)
    expected = model(X), model.jacobian(X)
    for name in ("_lock", "_run", "_split", "_block", "_output_shape", "_allocate"):
        assert not hasattr(model, name)
        setattr(model, name, threading.Event())
    np.testing.assert_equal((model(X), model.jacobian(X)), expected)


def test_a_shallow_copy_keeps_the_slots_and_the_hooks_of_a_subclass(predictor):
    class Slotted(TrainedModel):
        __slots__ = ("gain",)

    class Reloading(TrainedModel):
        def __getstate__(self):
            return {"is_copy": True}

    model = Slotted(predictor)
    model.gain = 2
    assert copy.copy(model).gain == 2
    assert copy.copy(Reloading(predictor)).is_copy


def test_a_model_may_have_its_own_forward_method():
    class Network(nn.Model):
        def _forward(self, x):
            return self.forward(x)[0]

    np.testing.assert_equal(build(Network)._forward(X), build().forward(X)[0])


def test_a_sampler_may_keep_its_communicator():
    class Plain(data.LaneSampler):
        def __init__(self, comm):
            super().__init__(8, 2)
            self.comm = comm

    @dataclass(frozen=True)
    class Declared(data.LaneSampler):
        comm: object = None

    comm = mpidl.init().comm
    assert Plain(comm).comm is comm
    assert Declared(8, 2, comm=comm).comm is comm


def test_a_writer_may_advance_its_simulation(tmp_path):
    class Simulation(data.ShardWriter):
        def _advance(self):
            self._phase = 0.5
            self.append(x=X)

    with Simulation(tmp_path / "data") as writer:
        writer._advance()
    assert writer.manifest.samples == len(X)


def test_a_group_may_have_its_own_run_method():
    class Solver(Group):
        def _run(self):
            return self.size

    group = Solver(mpidl.init().comm)
    assert group._run() == 1
    group.free()


def test_a_port_from_paddle_may_set_nranks():
    group = ProcessGroup(None, [1, 2], "others", threads=False)
    assert group.nranks == 2
    group.nranks = group.size


@pytest.mark.parametrize(("kind", "name"), [(Strategy, "_assignments"), (Task, "_label_columns")])
def test_no_property_blocks_the_attribute_of_a_subclass(kind, name):
    assert not hasattr(kind, name)


@pytest.mark.static
def test_no_member_has_a_mangled_name():
    mangled = re.compile(r"(?:\.|def )__[a-z]\w*[a-z0-9]\b")
    sources = ROOT.glob("mpidl/**/*.py")
    assert not [(path, name) for path in sources for name in mangled.findall(path.read_text())]
