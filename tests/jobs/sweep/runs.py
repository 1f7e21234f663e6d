"""Runs the commands of the sweep in the working directory, many of them in each mpirun."""

import json
import re
from pathlib import Path

from tests.jobs.helpers import environment, finish, start
from tests.jobs.pool import Pool
from tests.jobs.sweep.cases import expect_conflicts, settings

POOLS = {}
ALONE = 1, False, False
MAX_RANKS = 9  # in all pools together, which limits the memory


def job_of(case):
    """Return the ranks of a case, and whether they survive faults and encrypt their messages."""
    survives = "fault" in case and "fault" not in expect_conflicts(case)[1]
    return case["ranks"], survives, "channel" in case


def mpidl(*args, job=ALONE):
    ranks, survives, _ = job
    launcher = (*("--with-ft", "ulfm") * survives, "--bind-to", "none")
    if survives and "fault.spares" in Path(args[1]).read_text():  # spares cannot rejoin a pool
        ended = finish(start(ranks, "mpidl", *args, launcher=launcher))
        return ended.status, ended.out + ended.err
    pool = POOLS.pop(job, None)
    if pool is None or not pool.alive:
        while sum(key[0] for key in POOLS) + ranks > MAX_RANKS:
            POOLS.pop(next(key for key in POOLS if key != ALONE)).close()
        pool = Pool(ranks, environment(), "tests.jobs.sweep.rank", launcher)
    POOLS[job] = pool
    status, out, err = pool.run(args)
    return status, out + err


def close_pools():
    while POOLS:
        POOLS.popitem()[1].close()


def must(*args):
    status, text = mpidl(*args)
    assert status == 0, (args, text)
    return text


class Run:
    """One `mpidl train` command, which must end with one of the `allowed` statuses."""

    def __init__(self, case, name, *flags, more=None, given=None, allowed=(0,)):
        self.folder = f"runs/{name}"
        s = (given or settings(case)) | {"train.output": self.folder} | (more or {})
        Path(f"{self.folder}.toml").write_text("".join(f"{k} = {toml(v)}\n" for k, v in s.items()))
        self.status, self.raw = mpidl("train", f"{self.folder}.toml", *flags, job=job_of(case))
        self.text = re.sub(r"PASS \d+\n", "", self.raw)
        Path(f"{self.folder}.log").write_text(self.text)
        path = Path(self.folder, "metrics.jsonl")
        self.records = (
            [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []
        )
        self.losses = {r["step"]: r["loss"] for r in self.records if r["kind"] == "evaluation"}
        assert self.status in allowed and "Traceback" not in self.text, self.text


def toml(value):
    if isinstance(value, dict):
        return "{" + ", ".join(f"{k} = {toml(v)}" for k, v in value.items()) + "}"
    return f"[{', '.join(map(toml, value))}]" if isinstance(value, list) else json.dumps(value)
