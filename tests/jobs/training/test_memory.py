"""What a rank really holds in memory, as the system counts it."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.jobs.helpers import finish, start

SCRIPT = """
import json, sys
import numpy as np
import mpidl
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.comm.context import init
from mpidl.nn import Dense, Model, CrossEntropy
from mpidl.optim import Adam
from mpidl.parallel.ranks import Division
from mpidl.parallel.section import ParallelConfig
from mpidl.sync import AllReduce, Zero
from mpidl.train.step.divided import DividedStep
from mpidl.train.step.engine import StepBatch, TrainingStep

def peak():
    lines = open("/proc/self/status").read().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("VmHWM")) / 1024

context, kind = init(), sys.argv[1]
layers, part, ranks = [*(Dense(1024, relu=True) for _ in range(24)), Dense(4)], None, context
before, make = peak(), TrainingStep
if kind == "divided":
    division = Division.of(ParallelConfig(tensor=2, pipeline=2), context)
    layers, part = division.divide(layers, (1024,))
    ranks, make = division.replicas, DividedStep
model = Model(layers, (1024,), NumpyOps(), part=part)
parameters = model.parameters
if kind == "divided":
    division.connect(model)
stage_3 = Zero.Options(stage=3)
strategy = Zero(parameters, ranks, stage_3) if kind == "zero" else AllReduce(parameters, ranks)
optimizer = Adam(strategy.shard, model.ops)
strategy.initialize(0)
strategy.start()
last = division if kind == "divided" else context
training = make(model, CrossEntropy(model.ops), strategy, optimizer, last)
rng, losses = np.random.default_rng(ranks.rank), []
for step in range(4):
    x, y = rng.standard_normal((8, 1024)).astype(np.float32), np.arange(8) % 4
    batch = StepBatch.whole(x, y, ranks.size)
    losses.append(training.run(iter([batch]), 1e-4, step=step).loss / 8 / ranks.size)
used = context.allgather_object(peak() - before, float)
if context.is_root:
    print(json.dumps({"used": max(used), "losses": losses}))
"""


WHOLE = 4 * 4 * (24 * 1025 * 1024 + 1025 * 4) / 2**20  # parameters, gradients, two moments


def measure(folder: Path, kind: str, ranks: int = 2) -> dict[str, float]:
    script = folder / "memory.py"
    script.write_text(SCRIPT)
    job = finish(start(ranks, "python", str(script), kind))
    assert job.status == 0, job.err
    found: dict[str, float] = json.loads(job.out.strip().splitlines()[-1])
    return found


@pytest.mark.slow
def test_stage_3_trains_a_model_that_exceeds_the_budget_of_a_rank(tmp_path: Path) -> None:
    """Parameters, gradients and optimizer state of 385 MiB on two ranks that may have 290 each.

    Without ZeRO a rank needs more. Four ranks that divide the model need far less.
    """
    budget = 290
    divided = measure(tmp_path, "divided", 4)
    assert WHOLE / 4 < divided["used"] < WHOLE / 2, divided
    sharded, plain = measure(tmp_path, "zero"), measure(tmp_path, "allreduce")
    assert budget < WHOLE and plain["used"] > budget
    assert sharded["used"] < budget, sharded
    for one, other in zip(sharded["losses"], plain["losses"], strict=True):  # type: ignore[arg-type]
        assert abs(one - other) < 1e-4
