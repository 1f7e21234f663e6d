"""Runs of the modules of `models`."""

import numpy as np

from mpidl import checkpoint as ckpt
from tests.ranks.large import models
from tests.ranks.optimization.runs import Job

STAGE_3 = {"strategy": "zero", "stage": 3, "bucket_mib": 0.0005}  # a bucket for each block


def make_job(context, folder, name, options=None, **sections):
    model = {"name": f"{models.__file__}:{name}", **(options or {})}
    sections = {"optim": {"name": "adam", "lr": 0.01, "eps": 1e-3}} | sections
    job = Job(context, folder, model=model, **sections)
    if hasattr(getattr(models, name), "training_step"):
        del job.tree["task"], job.tree["data"]["mean"], job.tree["data"]["std"]
    if name == "Adapted":  # it keeps the largest value of its rank
        job.tree["train"]["per_rank_state"] = True
    return job


def assert_same(first, second, tolerance=0.0):
    """Compare the parameters, optimizer buffers and, if it has the same layout, the state."""
    expected, actual = (ckpt.read_checkpoint(path).buffers for path in (first, second))
    if ("external" in expected) != ("external" in actual):  # only ZeRO 3 keeps float32 there
        for buffers in (expected, actual):
            buffers.pop("external", None), buffers.pop("state", None)
    assert expected.keys() == actual.keys()
    for name, array in expected.items():
        np.testing.assert_allclose(actual[name], array, tolerance, tolerance, err_msg=name)
