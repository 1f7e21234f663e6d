"""A job whose frozen weights are stored outside its checkpoints."""

import pytest

pytest.importorskip("torch")
from tests.ranks.large import frozen_models as models
from tests.ranks.large.runs import STAGE_3
from tests.ranks.optimization.runs import Job

SYNC = {"allreduce": {}, "zero3": STAGE_3}


def make_job(context, folder, name, sync="allreduce", train=None, **options):
    model = {"name": f"{models.__file__}:{name}", **options}
    optim = {"name": "adam", "lr": 0.01, "eps": 1e-3, "schedule": "constant"}
    job = Job(context, folder, model=model, optim=optim, sync=SYNC[sync], train=train or {})
    if "step" in name.lower():
        del job.tree["task"], job.tree["data"]["mean"], job.tree["data"]["std"]
    return job
