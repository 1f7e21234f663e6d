"""Datasets of each kind that fitted transforms suit. Each function returns the run's settings."""

from pathlib import Path

import numpy as np
import pytest

from mpidl.data import Reader
from mpidl.data.schema.missing import replace_missing
from tests.support.training.outcome import command, shard_arrays, write_weather

SPLIT = "--split 0.75,0.25 --split-names train,validation --out data"
BOTH = {"predict_change": True, "linear_path": True}
FNO = {"name": "fno", "width": 4, "modes": 2, "depth": 1}


def write_csv(**columns):
    pytest.importorskip("pandas").DataFrame(columns).to_csv("a.csv", index=False)


def table(rng):
    mass = np.sort(np.exp(rng.normal(0, 3, 120)))
    seen = np.where(rng.random(120) < 0.3, np.nan, 1.0)  # its mean equals its known values
    write_csv(mass=mass, seen=seen, kind=np.where((mass > 0.2) & (mass < 5), "in", "out"))
    command(f"shard a.csv --label kind --missing mean --read seen=number {SPLIT}")
    data = {"robust": True, "ramps": 4, "flag_missing": True}
    return {"data": data, "task": {"linear_path": True}}


def series(rng):
    level, other = rng.normal(1, 1, (2, 120)).cumsum(axis=1)
    level[[20, 21, 22, 100, 101, 102]] = np.nan
    write_csv(other=other, level=level, sky=rng.choice(["sun", "rain"], 120))
    command(f"shard a.csv --label level --frames 6 --ahead 2 --missing mean {SPLIT}")
    return {"data": {"forward_fill": True}, "task": BOTH}


def maps(rng):
    write_weather("a.nc", rng, steps=40)
    roles = "--feature t --feature p --label p --label t"
    command(f"shard a.nc {roles} --frames 2 --ahead 1 --missing mean {SPLIT}")
    data = {"feature": ["t_past", "p_past"], "label": ["p", "t"], "named_axes": True}
    return {"data": data | {"forward_fill": True}, "task": BOTH, "model": FNO}


def rollout(rng):
    steps = rng.normal(size=(24, 6, 8, 2)) * [0.1, 3]
    shard_arrays({"u": (steps.cumsum(axis=1) + rng.normal(9, 5, (24, 1, 8, 2))).astype("f4")}, 16)
    task = {"name": "rollout", "history": 2, "steps": 3, "dimensions": 1, "predict_change": True}
    return {"task": task, "model": FNO}


KINDS = [table, series, maps, rollout]


def read(split, spec=None):
    """Return a whole split; with a spec, its missing values are imputed."""
    with Reader(Path("data", split)) as reader:
        arrays = reader.read([(0, len(reader))])
    for name, values in (spec.missing if spec else {}).items():
        replace_missing(arrays[name], values)
    return arrays
