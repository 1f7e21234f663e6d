"""A table of the ways in which a module can keep state, and a module that uses all of them."""

import copy
import enum
import random
import threading
from collections import UserDict, deque, namedtuple
from dataclasses import dataclass
from types import SimpleNamespace

import numpy as np
import torch


class Counter:
    def __init__(self):
        self.steps = 0


class Slotted:
    __slots__ = ("steps", "unset")

    def __init__(self):
        self.steps = 0


@dataclass
class Record:
    steps: int = 0


class Label(tuple):
    """Cannot be measured or iterated, and stands in for e3nn's `Irrep`."""

    def __len__(self):
        raise NotImplementedError

    def __iter__(self):
        raise NotImplementedError


class Guarded(Counter):
    @property
    def size(self):
        raise NotImplementedError

    def __getattr__(self, name):
        raise KeyError(name)


class Number(float):
    """Stands in for the numbers that ruamel.yaml returns."""


class Attributed(dict):
    def __init__(self, **items):
        super().__init__(**items)
        self.__dict__ = self


class History(list):
    steps = 0


class Noise(random.Random):
    pass


Pair = namedtuple("Pair", "counter name")
Phase = enum.Enum("Phase", "TRAIN TEST")


def replaced(initial, advance, read=float):
    """Return a kind of state whose attribute is assigned in each step."""
    return initial, advance, read


def in_place(initial, change, read):
    """Return a kind of state that each step changes in place."""
    return initial, lambda value: (change(value), value)[1], read


def counter(initial, find=lambda value: value):
    """Return a kind of state that has an object with the attribute `steps` somewhere."""

    def count(value):
        find(value).steps += 1

    return in_place(initial, count, lambda value: find(value).steps)


def generator(initial, draw):
    return in_place(initial, draw, lambda value: draw(copy.deepcopy(value)))


def item(initial):
    return in_place(initial, lambda d: d.update(steps=d["steps"] + 1), lambda d: d["steps"])


def holding_a_counter():
    module = torch.nn.Identity()
    module.steps = 0
    return [module]


KINDS = {
    "number": replaced(int, lambda n: n + 1),
    "string": replaced(str, lambda text: text + "a", len),
    "float_subclass": replaced(lambda: Number(1), lambda n: Number(n / 2)),
    "tensor": in_place(lambda: torch.zeros(()), lambda t: t.add_(1), float),
    "array": in_place(lambda: np.zeros(2), lambda a: a.fill(a[0] + 1), sum),
    "growing_list": in_place(list, lambda items: items.append(1), len),
    "shrinking_dict": in_place(lambda: dict(enumerate([Counter(), *"x" * 30])), dict.popitem, len),
    "bounded_deque": in_place(lambda: deque([0], 2), lambda d: d.append(d[-1] + 1), sum),
    "growing_set": in_place(set, lambda items: items.add(len(items)), len),
    "late_namespace": replaced(
        lambda: None,
        lambda old: SimpleNamespace(steps=getattr(old, "steps", 0) + 1),
        lambda value: getattr(value, "steps", 0),
    ),
    "namespace": counter(lambda: SimpleNamespace(steps=0)),
    "helper": counter(Counter),
    "slots": counter(Slotted),
    "dataclass": counter(Record),
    "raising_lookups": counter(Guarded),
    "in_tuple": counter(lambda: (Counter(), 1), lambda items: items[0]),
    "in_named_tuple": counter(lambda: Pair(Counter(), "a"), lambda pair: pair.counter),
    "in_deque": counter(lambda: deque([Counter()]), lambda items: items[0]),
    "raising_length": counter(lambda: Label((Counter(), Label((0, 1)))), lambda items: items[0]),
    "enum_keys": counter(lambda: {Phase.TRAIN: Counter()}, lambda items: items[Phase.TRAIN]),
    "list_attribute": counter(History),
    "unregistered_module": counter(holding_a_counter, lambda items: items[0]),
    "with_function": item(lambda: {"steps": 0, "activation": torch.tanh}),
    "with_lock": item(lambda: {"steps": 0, "lock": threading.Lock()}),
    "attribute_dict": item(lambda: Attributed(steps=0)),
    "user_dict": item(lambda: UserDict(steps=0)),
    "python_generator": generator(lambda: random.Random(0), lambda g: g.random()),
    "generator_subclass": generator(lambda: Noise(0), lambda g: g.random()),
    "numpy_generator": generator(lambda: np.random.default_rng(0), lambda g: g.random()),
    "legacy_generator": generator(lambda: np.random.RandomState(0), lambda g: g.normal()),
    "torch_generator": in_place(
        lambda: torch.Generator().manual_seed(0),
        lambda g: torch.rand(1, generator=g),
        lambda g: torch.rand((), generator=torch.Generator().set_state(g.get_state())),
    ),
    "sobol": generator(
        lambda: torch.quasirandom.SobolEngine(1, scramble=True, seed=0), lambda g: g.draw(3).sum()
    ),
}


class Net(torch.nn.Module):
    """Advances every kind of state in each training pass, and has one output for each."""

    def __init__(self):
        super().__init__()
        self.body = torch.nn.Linear(2, 1)
        for name, (initial, _, _) in KINDS.items():
            vars(self)[f"kept_{name}"] = initial()

    def forward(self, x):
        readings = []
        for name, (_, advance, read) in KINDS.items():
            if self.training:
                vars(self)[f"kept_{name}"] = advance(vars(self)[f"kept_{name}"])
            readings.append(float(read(vars(self)[f"kept_{name}"])))
        return torch.tensor(readings) + 1e-9 * self.body(x)


def samples():
    return torch.utils.data.TensorDataset(torch.eye(2).repeat(4, 1), torch.zeros(8, len(KINDS)))
