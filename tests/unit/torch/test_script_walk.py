"""Whatever a loop changes within its reach is restored, or stops the first job."""

import dis
import gc
import itertools
import random
import sys
from textwrap import indent
from types import ModuleType

import pytest

from mpidl.errors import CheckpointError, ConfigError

torch = pytest.importorskip("torch")

from mpidl.torch import State  # noqa: E402
from mpidl.torch.resume import digests, walk  # noqa: E402
from mpidl.torch.resume.liveness import Need, find_need  # noqa: E402
from tests.support.pytorch.restarts import Killed  # noqa: E402

SCRIPT = """
import collections, copy, datetime, random
import numpy as np
import torch
from torch import nn
from torch.nn.utils import prune
from torch.utils.data import DataLoader, Subset, TensorDataset, WeightedRandomSampler
from mpidl.torch import State, resumable

class Meter:
    def __init__(self):
        self.total = 0
    def __repr__(self):
        return str(self.total)

torch.manual_seed(0), random.seed(0), np.random.seed(0)
X = torch.randn(12, 3)
model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Dropout(0.2), nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)
batches, given, result = X.split(3), {{}}, None
{setup}
state = State(folder, model=model, optimizer=optimizer, ignore=["ticks"], **given)
for epoch in state.loop(range(4), every_steps=1):
{head}
    for x in state.iterate(batches):
{batch}
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        tick()
{end}
result = repr([[p.tolist() for p in model.parameters()], {result}])
"""
WRAPPER = """
class Wrapper(torch.optim.Optimizer):
    def __init__(self, inner):
        super().__init__(inner.param_groups, {})
        self.inner, self.param_groups, self.count = inner, inner.param_groups, 0
    def step(self):
        self.count += 1
        self.param_groups[0]["lr"] = 0.1 / self.count
        self.inner.step()
base = optimizer
optimizer = Wrapper(base)
"""
TABLE = """
import pandas as pd
table = alias = pd.DataFrame({"kind": pd.Categorical(["a"]), "n": pd.array([None], "Int64")})
grown = pd.DataFrame()
"""
CASES = {
    "wrapper": {"setup": WRAPPER},
    "given wrapper": {"setup": WRAPPER + "given = {'base': base}"},
    "mode": {"end": "if epoch == 0: model[1].eval()"},
    "settings": {
        "setup": "import walked_settings as settings",
        "batch": "x = x * settings.draw()",
        "result": "settings.calls",
    },
    "dataset": {
        "setup": "part = Subset(X, list(range(12))); batches = DataLoader(part, 3, shuffle=True)",
        "end": "part.indices = random.choices(range(12), k=12)",
    },
    "sampler": {
        "setup": "sampler = WeightedRandomSampler([1.0] * 12, 12)\n"
        "batches = resumable(DataLoader(X, 3, sampler=sampler))",
        "end": "sampler.weights = torch.rand(12).double()",
    },
    "sampler that shuffles itself": {
        "setup": "class Order(list):\n    def __iter__(self):\n        random.shuffle(self)\n"
        "        return list.__iter__(self)\nbatches = DataLoader(X, 3, sampler=Order(range(12)))",
    },
    "large and replaced": {
        "setup": "big = torch.randn(12, 400)",
        "head": "order = torch.randperm(12); big = big[order]; batches = big[:, :3].split(3)",
    },
    "large and shuffled": {
        "setup": "big = np.random.rand(12, 400)",
        "head": "if epoch: np.random.shuffle(big)\n"
        "batches = torch.tensor(big[:, :3]).float().split(3)",
    },
    "long list": {
        "setup": "meters = [(Meter(), object()) for _ in range(50)]; last = meters[-1][0]",
        "head": "random.shuffle(meters); batches = (X + meters[0][0].total).split(3)",
        "result": "[m is last for m, _ in meters]",
    },
    "items of a long list": {
        "setup": "meters = [(Meter(), [0]) for _ in range(50)]; some = meters[:45]",
        "batch": "meter, seen = random.choice(meters); meter.total += 1; seen.append(epoch)",
        "result": "meters, some",
    },
    "meters": {
        "setup": "meters, times = collections.defaultdict(Meter), []",
        "batch": "meters[epoch].total += 1",
        "end": "times += [datetime.timedelta(epoch, 1, 2), datetime.datetime(2020, 1, 1 + epoch)]",
        "result": "meters, times",
    },
    "shared with the epoch": {
        "setup": "meters = []",
        "head": "meter = Meter(); meters.append(meter)",
        "batch": "meter.total += 1",
        "result": "meters",
    },
    "shared with a batch": {
        "setup": "groups = []",
        "head": "group = None",
        "batch": "if group is None: group = []; groups.append(group)\ngroup.append(epoch)",
        "result": "groups",
    },
    "tables": {
        "setup": TABLE,
        "end": "table[f'at {epoch}'] = pd.Timestamp(2020, 1, 1 + epoch)\n"
        "grown = pd.concat([grown, pd.DataFrame({'x': [epoch / 3], 'y': ['b']}, [(epoch, 'c')])])",
        "result": "[(t.to_dict(), t.dtypes, t.index) for t in (alias, grown)]",
    },
    "array of ignored objects": {
        "setup": "import io; files = np.array([io.StringIO(), 0], object)",
        "batch": "files[0].write('x'); files[1] += 1",
        "result": "files[1]",
    },
    "new optimizer": {
        "head": "if epoch == 1: optimizer = torch.optim.Adam(model.parameters(), 0.01)",
        "end": "if epoch == 1: decay = torch.optim.lr_scheduler.StepLR(optimizer, 1)\n"
        "if epoch > 1: decay.step()",
    },
    "second model": {
        "setup": "other = nn.Sequential(nn.LazyLinear(3), nn.Linear(3, 3))",
        "batch": "x = other(x.to(other[1].bias.dtype)).float().detach()",
        "end": "if epoch == 0: prune.l1_unstructured(other[1], 'weight', 0.5); other.double()",
    },
    "accumulated gradients": {
        "setup": "other = nn.Linear(3, 3); second = torch.optim.Adam(other.parameters())",
        "batch": "x = other(x)",
        "end": "if epoch % 2: second.step(); second.zero_grad()",
    },
    "values of a given scheduler": {
        "setup": "decay = torch.optim.lr_scheduler.StepLR(optimizer, 1); rates = []\n"
        "given = {'decay': decay}",
        "end": "rates.append(decay.get_last_lr()); decay.step()",
        "result": "rates",
    },
    "new object in the model": {
        "batch": "if epoch: x = x + model.noise.sample()",
        "end": "model.noise = torch.distributions.Normal(0.0, 1.0 + epoch)",
    },
    "read by a function": {
        "setup": "def shifted(x): return x + shift",
        "head": "if epoch == 0: shift = torch.rand(3)",
        "batch": "x = shifted(x)",
    },
    "scipy": {
        "setup": "from scipy.stats import qmc; engine = qmc.Halton(3, seed=0)",
        "batch": "x = x + torch.tensor(engine.random(1)).float()",
    },
    "persistent workers": {
        "setup": "batches = DataLoader(X, 3, True, num_workers=1, persistent_workers=True)"
    },
}


def run_script(folder, kill_at=0, *, setup="", head="", batch="", end="", result="0"):
    """Run a script with new globals, and return its result."""
    ticks = itertools.count(1)

    def tick():
        if next(ticks) == kill_at:
            raise Killed

    code = {"head": indent(head, " " * 4), "batch": indent(batch, " " * 8)}
    source = SCRIPT.format(setup=setup, end=indent(end, " " * 4), result=result, **code)
    sys.modules["walked_settings"] = settings = ModuleType("walked_settings")
    exec("calls = 0\ndef draw():\n global calls\n calls += 1\n return 1 / calls", vars(settings))
    names = {"__name__": "walked_script", "folder": folder, "tick": tick}
    try:
        exec(source, names)
        return names["result"]
    finally:
        names.clear()
        del sys.modules["walked_settings"]


def run_killed(folder, kill_at, **parts):
    with pytest.raises(Killed):
        run_script(folder, kill_at, **parts)
    gc.collect()  # releases the folder's lock


@pytest.mark.ci
@pytest.mark.core("wrapper")
@pytest.mark.parametrize("name", CASES)
def test_a_script_that_is_killed_twice_ends_like_an_uninterrupted_one(name, tmp_path, monkeypatch):
    pytest.importorskip({"tables": "pandas", "scipy": "scipy"}.get(name, "torch"))
    monkeypatch.setattr(digests, "LARGE", 4096)
    monkeypatch.setattr(digests, "CHUNK", 4)
    monkeypatch.setattr(walk, "LONG", 40)
    expected = run_script(tmp_path / "whole", **CASES[name])
    for kills in (7, 3), (5, random.Random(name).randint(6, 8)):
        for kill_at in kills:
            run_killed(tmp_path / str(kills), kill_at, **CASES[name])
        assert run_script(tmp_path / str(kills), **CASES[name]) == expected


def test_a_late_stop_saves_the_rest_and_the_restart_names_what_it_lacks(tmp_path, capfd):
    def run(ignore):
        counter, seen = itertools.count(), []
        for item in State(tmp_path, ignore=ignore).loop(range(20)):
            seen.append(item)
            if item == 5:
                next(counter)
        return seen

    with pytest.raises(CheckpointError, match="changes counter") as caught:
        run([])
    assert ".h5" in caught.value.remedy
    with pytest.raises(CheckpointError, match="lacks counter"):
        run([])
    del caught
    gc.collect()
    assert run(["counter"]) == list(range(20))
    (line,) = [line for line in capfd.readouterr().err.splitlines() if "resuming" in line]
    assert "after step 8; not restored: " in line and "counter" in line


@pytest.mark.parametrize("change", ["model.double()", "prune.identity(model[0], 'weight')"])
def test_other_parameters_in_a_given_module_stop_the_first_job(change, tmp_path):
    with pytest.raises(CheckpointError, match="shapes or dtypes"):
        run_script(tmp_path, end=change)


def test_the_log_names_the_attributes_that_it_has_not_compared(tmp_path, capfd):
    run_killed(tmp_path, 7, setup=WRAPPER)
    run_script(tmp_path, setup=WRAPPER)
    assert "match; optimizer.count not verified" in capfd.readouterr().err


def test_an_iterator_that_each_epoch_renews_must_not_advance_within_it(tmp_path):
    with pytest.raises(CheckpointError, match="changes others"):
        run_script(tmp_path, setup="others = None", head="others = iter(X)", batch="next(others)")


SHADOWED = 0


def test_a_global_that_a_local_hides_and_the_locals_of_a_generator_are_saved(tmp_path, monkeypatch):
    def count():
        global SHADOWED
        SHADOWED += 1
        return SHADOWED

    def epochs(number):
        total = 0
        for epoch in State(tmp_path).loop(range(number)):
            total += epoch
            yield total

    def run(number):
        monkeypatch.setitem(globals(), "SHADOWED", 0)
        for SHADOWED in epochs(number):
            last = SHADOWED, count()
        return last

    run(3)
    assert run(5) == (10, 5)


def test_reads_are_found_from_any_offset_within_the_loop_instruction():
    def loop(items, flag):
        for item in items:
            assigned = item
            if flag:
                carried = assigned
            for each in carried:
                inner = each
            print(inner)

    code = list(dis.get_instructions(loop))
    start = next(index for index, each in enumerate(code) if each.opname == "FOR_ITER")
    for offset in range(code[start].offset, code[start + 1].offset, 2):
        needs = [find_need(loop.__code__, offset, n) for n in ("assigned", "inner", "carried")]
        assert needs == [Need.NONE, Need.POSSIBLE, Need.CERTAIN]


@pytest.mark.parametrize("name", ["every_steps", "every_minutes", "after", "variables"])
def test_an_argument_of_the_loop_is_no_value(name, tmp_path):
    with pytest.raises(ConfigError, match=name):
        State(tmp_path, **{name: 1})
