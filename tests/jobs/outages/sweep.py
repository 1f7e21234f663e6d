"""Fails the Nth file call of a submitted job, once or from then on, as SQLite tests I/O errors.

    python -m tests.jobs.outages.sweep FIRST STOP [JOB ...]

An undisturbed job lists its calls. A seed draws a kind of file and call, and one of its
occurrences. A job must end with the undisturbed result. After a lasting failure it may instead
report the error, if the next allocation then gives that result.
"""

from __future__ import annotations

import errno
import gc
import hashlib
import os
import random
import re
import shutil
import sys
from collections import Counter
from importlib import import_module
from pathlib import Path

from mpidl.errors import OS_FAILURES, OUTAGE_CODES, is_access_failure
from tests.jobs.outages.injector import PLAN, call_with_injector, set_plan

JOBS = ("train", "state", "predict")
NEEDS_SPACE = ("create", "write", "sync", "resize", "mkdir", "close")
SETTINGS = """
model = {name = "mlp", hidden = [300], frozen = ["dense1*"]}
optim = {name = "adam", lr = 0.01}
train = {epochs = 2, global_batch = 16, log_every = 4, output = "fs/run"}
checkpoint = {every_steps = 5}
[data]
train = "fs/data"
validation = "fs/held"
test = "fs/data"
window_bytes = 16384
read_bytes = 0
"""
SCRIPT = """
import pathlib, torch
import mpidl.torch as hvd
from tests.jobs.outages.injector import PLAN

hvd.init()
torch.manual_seed(0)
model = torch.nn.Linear(64, 2)
optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
shards = hvd.Shards("fs/data", 16, window_bytes=16384)
large = torch.zeros(1 << 19)  # so that commits are written in the background
state = hvd.State("fs/state", model=model, optimizer=optimizer, shards=shards, large=large)
for epoch in state.loop(range(2), every_steps=5):
    for x, y in state.iterate(shards):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(x), y.long()).backward()
        optimizer.step()
        PLAN.has_stepped = 1
if hvd.rank() == 0:
    pathlib.Path("weights").write_text(str(model.weight.tolist()))
"""
TRAIN = "train run.toml --auto-resume --json"
COMMANDS = {
    "train": TRAIN,
    "state": "launch --run-dir fs/run --job-notes {notes} script.py",
    "predict": "predict fs/model fs/data --out fs/out.csv --batch-size 8 --json",
    # only on request
    "hdf5": "predict fs/model fs/data --out fs/out.h5 --batch-size 8 --json",
    "mpio": f"{TRAIN} --set data.driver=mpio",
    "collective": f"{TRAIN} --set data.driver=mpio-collective",
}


def warm_up(jobs):
    """Import what the ranks need, without initializing MPI."""
    import mpi4py

    mpi4py.rc.initialize = False
    names = ["train.trainer", "cli.train", "cli.predict", "inference.jobs.job", "report.page"]
    for name in names:
        import_module(f"mpidl.{name}")
    if "state" in jobs:
        for name in ("mpidl.torch.state", "mpidl.torch.shards", "torch._dynamo"):
            import_module(name)
    import_module("tensorboardX")
    observers = import_module("mpidl.train.observers.metrics")
    observers.plot_run = lambda records, path, *rest: path.write_bytes(b"curves")
    gc.freeze()


def create_inputs(is_shared):
    import numpy as np

    from mpidl.cli.main import main

    os.dup2(os.open("log", os.O_WRONLY | os.O_CREAT), 1)
    os.dup2(1, 2)
    x = np.random.default_rng(0).normal(size=(256, 64)).astype("f4")
    y = (x[:, 0] > 0).astype(int)
    np.savez("data.npz", x=x[:192], y=y[:192])
    np.savez("held.npz", x=x[192:], y=1 - y[192:])  # the last epoch is not the best
    Path("run.toml").write_text(SETTINGS)
    Path("script.py").write_text(SCRIPT)
    layout = "--shared" if is_shared else "--shards=3"
    for name in ("data", "held"):
        assert not main(["shard", f"{name}.npz", layout, "--out", f"fs/{name}"])
    assert not main(["train", "run.toml", "--set", "train.output=fs/model"])
    Path("fs").rename("inputs")


def reset():
    shutil.rmtree("fs", ignore_errors=True)
    Path("weights").unlink(missing_ok=True)
    shutil.copytree("inputs", "fs")


def run(job, **plan):
    from tests.jobs.outages.forks import run_allocation

    root = Path("fs").absolute()
    notes = f"{root}/.jobs/1"
    set_plan(root, **plan)
    os.environ["MPIDL_RETRY_SECONDS"] = "0.06" if PLAN.is_lasting else "5"
    words = COMMANDS[job].format(notes=notes).split()
    script_run = f"{root}/run" if job == "state" else ""
    return run_allocation(words, notes, script_run, restarts=1 - PLAN.is_lasting)


def read_result(job, *, with_metrics):
    from mpidl import checkpoint
    from mpidl.report.metrics import read_metrics

    if job == "state":
        return Path("weights").read_text()
    if job in ("predict", "hdf5"):
        return Path("fs/out.csv" if job == "predict" else "fs/out.h5").read_bytes()
    result = {}
    for name in ("best.h5", "step-00000024.h5"):
        buffers = checkpoint.read_checkpoint(Path("fs/run/checkpoints", name)).buffers
        result[name] = {key: hashlib.sha256(array).digest() for key, array in buffers.items()}
    if with_metrics:
        records = read_metrics(Path("fs/run/metrics.jsonl"))
        result["losses"] = {(r["kind"], r["step"]): r["loss"] for r in records if "loss" in r}
    return result


def run_undisturbed(job):
    """Return the results without and with metrics, and the count of each call and kind of file."""
    reset()
    assert run(job) == 0, Path("log").read_text()
    lines = (line.split(" ", 1) for line in PLAN.trace.decode().splitlines())
    kinds = Counter((call, re.sub(r"[0-9a-f]{8,}|(?<!\.h)\d+", "*", name)) for call, name in lines)
    return [read_result(job, with_metrics=choice) for choice in (False, True)], kinds


def draw(number, kinds):
    """Return a job's `number`-th point. All kinds come once before any comes again."""
    cycle, index = divmod(number, len(kinds))
    call, pattern = random.Random(0).sample(sorted(kinds), len(kinds))[index]
    rng = random.Random(number)
    codes = list(OUTAGE_CODES)
    if rng.random() < 0.4:  # also those that mpidl does not retry. Python repeats after EINTR.
        codes = [code for code in OS_FAILURES if is_access_failure(code) and code != errno.EINTR]
    if call not in NEEDS_SPACE:
        codes = [code for code in codes if code not in (errno.ENOSPC, errno.EDQUOT)]
    plan = {"call": call, "pattern": pattern, "countdown": rng.randint(1, kinds[call, pattern])}
    return plan | {"code": rng.choice(codes), "is_lasting": (index + cycle) % 2}


def judge(job, plan, expected):
    """Run one point, and return its outcome. Raise an exception if that is not allowed."""
    reset()
    status = run(job, **plan)
    log = Path("log").read_text()
    if not PLAN.failures and plan["countdown"] > 1:  # the number of polls varies
        return judge(job, plan | {"countdown": plan["countdown"] // 2}, expected)
    outcome = "restarted" if "starting again" in log else "finished"
    if not PLAN.failures:
        outcome = "not reached"
    assert ".bad" not in log and "damaged" not in log and "passing over" not in log
    if plan["code"] not in OUTAGE_CODES:
        assert not status or run(job) == 0
        assert read_result(job, with_metrics=False) == expected[False]
        return "not retried, then resumed" if status else outcome
    assert job == "state" or "Traceback" not in log
    if status:
        # Before its first step, a script is not known to resume.
        assert plan["is_lasting"] or (job == "state" and not PLAN.had_stepped)
        assert status == 75 or (status == 1 and job == "state"), status
        assert log.count("mpidl: error") == 1 and os.strerror(plan["code"]) in log
        assert run(job) == 0
        outcome = "requeued" if status == 75 else "ended, then resumed"
    is_once = not plan["is_lasting"]
    assert read_result(job, with_metrics=is_once) == expected[is_once]
    return outcome


def sweep(seeds, jobs):
    from tests.jobs.outages.forks import fork, wait

    warm_up(jobs)
    assert wait(fork(create_inputs, jobs[0] in ("mpio", "collective"))) == 0, Path(
        "log"
    ).read_text()
    references = {job: run_undisturbed(job) for job in jobs}
    print("kinds of file and call:", {job: len(references[job][1]) for job in jobs})
    counts = Counter()
    for seed in seeds:
        job = jobs[seed % len(jobs)]
        expected, kinds = references[job]
        plan = draw(seed // len(jobs), kinds)
        try:
            outcome = judge(job, plan, expected)
        except Exception as error:
            outcome = "FAILED"
            line = error.__traceback__.tb_next.tb_lineno
            print(f"FAILED {seed} {job} {plan}: {error!r} at line {line}")
            print(Path("log").read_text()[-3000:])
        if outcome == "restarted":
            print(f"restarted {seed} {job} {plan}")
        counts[job, "lasting" if plan["is_lasting"] else "once", outcome] += 1
    for key, count in sorted(counts.items()):
        print(*key, count, sep=" | ")
    return int(any(outcome == "FAILED" for *_, outcome in counts))


def start(first, stop, *jobs):
    """Run the sweep in a process that has the injector, and return its exit status."""
    return call_with_injector("sweep", f"sweep(range({first}, {stop}), {jobs or JOBS})")


if __name__ == "__main__":
    sys.exit(start(*sys.argv[1:]))
