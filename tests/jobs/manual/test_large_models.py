"""docs/reference/large-models.md."""

from __future__ import annotations

import math
import re

import h5py
import numpy as np
import pytest

from tests.jobs.manual import inputs
from tests.jobs.manual.pages import checks

PAGE = "docs/reference/large-models.md"


@pytest.mark.slow
@checks(PAGE, plan="mpidl plan", commands="mpidl serve")
def test_plan_predict_and_serve(terminal, plan, commands):
    folder = terminal.folder
    inputs.train_gpt(terminal, "large")
    config = (folder / "large.toml").read_text()
    terminal.save("run.toml", config.replace("batch = 16", "batch = 64, micro_batches = 64"))
    terminal.save("machine.json", "{}")
    section = terminal.run_pooled(plan).rpartition("[parallel]")[2]
    assert math.prod(map(int, re.findall(r"^\w+ = (\d+)$", section, re.MULTILINE))) == 64

    (folder / "data/new").symlink_to("large/test")
    terminal.prepare("predict runs/large data/new --out whole.h5")
    terminal.isolate_network()
    with terminal.serving(commands, "runs/large/endpoint.json"):
        assert terminal.read_json("runs/large/endpoint.json")["models"] == ["large"]
    with h5py.File(folder / "out.h5") as sharded, h5py.File(folder / "whole.h5") as whole:
        np.testing.assert_array_equal(sharded["source_file"], whole["source_file"])
        for name in whole.keys() - {"source_file"}:
            np.testing.assert_allclose(sharded[name], whole[name], rtol=1e-4, atol=1e-5)


NET = """
import torch
class Net(torch.nn.Linear):
    def __init__(self):
        super().__init__(2, 16384)
    def predict_step(self, batch):
        return self(batch["x"])[:, -1]
"""


@pytest.mark.slow
@checks(PAGE, command="shard=2")
def test_sharded_prediction(terminal, command):
    pytest.importorskip("torch")
    terminal.save("net.py", NET)
    terminal.save("new.jsonl", "".join(f'{{"x": [{row}.5, 1.0]}}\n' for row in range(70)))
    terminal.run_pooled(command)
    terminal.prepare("predict net.py:Net new.jsonl --out whole.jsonl")
    sharded, whole = ((terminal.folder / f"{name}.jsonl").read_text() for name in ("out", "whole"))
    assert sharded == whole and len(whole.splitlines()) == 70


SHARDED = """
from mpidl import Division, ParallelConfig, create_ops, init
from mpidl.nn import Model
layers, part = Division.of(ParallelConfig(tensor=2), init()).divide(pair((8,), 3), (8,))
model = Model(layers, (8,), create_ops("numpy"), part=part)
assert model.parameters.values.size < 0.6 * 4096 * (8 + 1 + 3)
"""


@checks(PAGE, rules="def pair(", loop="ModelParallelStep(")
def test_model_parallel_programs(terminal, rules, loop):
    terminal.python(rules, SHARDED, ranks=2)
    terminal.python(loop, "assert 3 < sums.loss / sums.count < 6  # near ln 256", ranks=2)
