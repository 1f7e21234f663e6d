"""The checks that the files of 0.11.0 add to those of `checks_0_10.py`."""

from pathlib import Path

import numpy as np

from tests.promise.checks import command
from tests.promise.checks_0_10 import (
    describe_values,
    predict_times,
    predict_values,
    resume_asynchronous,
    resume_marked,
    resume_without_defaults,
)

LOOPS = "env python programs/epoch_loops.py next"


def with_verdict(run, check, argument):
    """Add the comparison with the linear baseline to the result of a check."""
    result = check(run, argument)
    verdict = result["baselines"]["result"]
    linear = verdict["baselines"]["linear"]
    interval = dict(zip(("low", "high"), linear.get("interval", ()), strict=False))
    return verdict | result | interval | {"linear": linear["metrics"]["rmse"]}


def continue_large(run):
    run("env python -m tarfile -e large.tar.xz")
    return run("env python programs/large.py next", 2)


def damage_direct_shard(run):
    path = max(Path("written/mesh-direct").glob("shard-*"))
    content = bytearray(path.read_bytes())
    content[content.index((np.arange(13) / 2 - 3).tobytes()) + 6] ^= 1
    path.write_bytes(content)
    code = f"import mpidl; mpidl.Reader('{path.parent}').read([(0, 6)])"
    return {"names the file": path.name in run(f'env python -c "{code}"', status=1)["log"]}


def join_again(run):
    run("shard sweep/0 sweep/1 sweep/2 sweep/3 --split 0.75,0.25 --group file --out again/sweep")
    run("shard raw/patients.csv --like data/patients --out again/like")
    return run("programs/read_data.py again")


def continue_with_all_reduce(run):
    names = sorted(path.name for path in Path("epochs").iterdir())
    return run(" ".join([LOOPS, *(f"{name}:allreduce" for name in names)]))


def continue_epochs(run):
    """The stored loop of `gossip` lacks its recipe, so the files do not fix its final loss."""
    result = run(f"{LOOPS} allreduce zero gossip hogwild async_gossip", 2)
    return result | {"gossip: learns": result["gossip: final loss"] < result["gossip: saved loss"]}


def predict_maps(run, name, data):
    return describe_values(predict_values(run, name, data))


CHECKS_OF_0_11 = [
    (r"writer: real sizes", continue_large),
    (r"writer: damaged shard", damage_direct_shard),
    (r"0.11.0: data: read", command, "programs/read_data.py data place sweep"),
    (r"data: join again", join_again),
    (r"models: evaluate with constants", command, "evaluate models/learned.h5 data/sweep/test"),
    (r"epochs: on 2 ranks", continue_epochs),
    (
        r"epochs: on 3 .*",
        command,
        f"{LOOPS} parameter_server allreduce hogwild:one_sided_server",
        3,
    ),
    (r"epochs: with the all-reduce .*", continue_with_all_reduce),
    (r"predict: joined index", predict_maps, "sweep", "place/sweep/test"),
    (r"predict: named axes", predict_maps, "plasma", "data/plasma"),
    (r"0.11.0: predict: forecast .*", predict_times, "hours", "raw/gap.csv"),
    (r"groups: evaluate", with_verdict, command, "evaluate runs/patients"),
    (r"groups: resume", with_verdict, resume_marked, "patients"),
    (r"resume: sweep", with_verdict, resume_marked, "sweep"),
    (r"resume: plasma .*", resume_without_defaults, "plasma"),
    (r"module: resume on 2 ranks", resume_marked, "module", "", 2),
    (r"module: resume on 1 rank .*", resume_without_defaults, "module"),
    (r"module: resume without .*", resume_marked, "tuned"),
    (r"sparse: Hogwild!", resume_asynchronous, "sparse", 2),
]
