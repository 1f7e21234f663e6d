"""The search for random generators, and their seeds and states."""

from __future__ import annotations

import random
import subprocess
import sys
from functools import partial

import numpy as np
import pytest

from mpidl.base.usercode import generators

torch = pytest.importorskip("torch")

KINDS = {
    "python": (random.Random, lambda g: g.gauss()),
    "python subclass": (type("Custom", (random.Random,), {}), lambda g: g.random()),
    "legacy": (np.random.RandomState, lambda g: g.normal()),
    "legacy PCG": (lambda: np.random.RandomState(np.random.PCG64()), lambda g: g.normal()),
    "numpy": (np.random.default_rng, lambda g: (g.random(), g.spawn(1)[0].random())),
    "torch": (torch.Generator, lambda g: torch.rand(2, generator=g).tolist()),
    "sobol": (lambda: torch.quasirandom.SobolEngine(2), lambda g: g.draw(2).tolist()),
}


class Transform:
    def __init__(self):
        self.R = np.random.RandomState()

    def apply(self, x):
        return x


class Inheriting:
    R = np.random.RandomState()


class Hostile(list):
    __slots__ = ("generator",)

    def fail(self, *_):
        raise AssertionError("user code was called")

    __len__ = __iter__ = __getitem__ = __getattribute__ = __eq__ = __bool__ = fail
    __class__ = __dict__ = property(fail)


@pytest.mark.parametrize("kind", KINDS)
def test_states_and_seeds_repeat_the_numbers(kind):
    construct, draw = KINDS[kind]
    first, second = {"a": construct()}, {"a": construct()}
    draw(first["a"])
    states, before = generators.capture(first), generators.fingerprint(first["a"])
    expected = draw(first["a"])
    assert generators.fingerprint(first["a"]) != before
    assert generators.restore(second, states | {"b": None}) == ["b"]
    assert draw(second["a"]) == expected

    def seeded(path, seed):
        generators.seed_owned({path: first["a"]}, seed)
        return draw(first["a"])

    assert seeded("a", 1) == seeded("a", 1) not in (seeded("a", 2), seeded("b", 1))


def test_a_seeded_sobol_engine_continues_its_own_sequence():
    engine, reference = (torch.quasirandom.SobolEngine(3, scramble=True, seed=1) for _ in "ab")
    generators.set_seed(engine, 77)
    assert torch.equal(engine.draw(5), reference.fast_forward(78).draw(5))


def test_generators_are_found_wherever_a_dataset_keeps_them():
    closed, hostile = Transform(), Hostile([Transform()])
    hostile.generator = random.Random()
    dataset = torch.utils.data.TensorDataset(torch.zeros(1))
    dataset.steps = (partial(print, Transform()), Transform().apply, lambda: closed, Inheriting())
    dataset.others = {"hostile": hostile, "global": np.random.mtrand._rand, "again": dataset}
    plain = [torch.utils.data.TensorDataset(torch.zeros(1)) for _ in range(300)]
    root = torch.utils.data.Subset(torch.utils.data.ConcatDataset([*plain, dataset]), [0])
    paths = {path.removeprefix("x.dataset.datasets.300.") for path in generators.find({"x": root})}
    assert paths == {
        *("steps.0.args.0.R", "steps.1.__self__.R", "steps.2.closed.R", "steps.3.R"),
        *("others.hostile.__dict__.generator", "others.hostile.0.R"),
    }


@pytest.mark.ci
def test_long_containers_are_searched_only_if_they_start_with_an_owner():
    owners = [Transform() for _ in range(300)]
    assert len(generators.find({"x": owners})) == 300
    assert generators.find({"x": [{"image": "a.png"}, *owners]}) == {}


@pytest.mark.ci
def test_pytorch_is_not_imported():
    code = (
        "import random, sys; from mpidl.base.usercode import generators as g\n"
        "with g.Seeding((), 1): assert list(g.find({'x': [random.Random()]})) == ['x.0']\n"
        "assert 'torch' not in sys.modules"
    )
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
