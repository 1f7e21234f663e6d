"""The ranks of test_writing.py. Each argument is SEED:FAULT, where the fault may be empty."""

import errno
import os
import re
import signal
import sys
import tempfile
import traceback
from collections import Counter
from pathlib import Path

import numpy as np

import mpidl
from mpidl.base.files import early_sync, outages
from mpidl.data import ShardWriter
from mpidl.data.writing import choice
from mpidl.errors import OUTAGE_CODES, MpidlError, outage_code
from mpidl.storage import Operation
from tests.gpu.mock_cupy import fake_cupy
from tests.jobs.outages.injector import PLAN, arm, set_plan
from tests.support.data.simulations import DIRECT, Simulation, read_dataset


def is_encrypted(seed):
    return seed % 3 == 2 and seed < DIRECT


def to_mock_gpu(array):
    fake_cupy.install()
    import cupy

    return cupy.asarray(array)


def simulate(seed, root, context, **plan):
    to_device = to_mock_gpu if seed >= DIRECT and seed % 3 == 0 else np.asarray
    set_plan(root, **plan)
    arm()
    with Operation(seal_for=["alice"] * is_encrypted(seed)):
        Simulation(seed, to_device).run(root / "set", context)


def list_calls():
    """Return the traced calls, with patterns in place of the random parts of their files."""
    lines = PLAN.trace.decode().splitlines()
    return [tuple(re.sub(r"[0-9a-f]{5,}", "*", line).split(" ", 1)) for line in lines]


def draw_fault(seed, fault, context):
    """Choose a file call of an undisturbed job. Rare kinds of calls are as likely as others."""
    rng = np.random.default_rng([seed, *fault.encode()])
    simulate(seed, Path(f"trial-{seed}-{fault}").absolute(), context)
    counts = Counter(
        call for call in list_calls() if "lock" not in call[1] and "failed" not in call[1]
    )
    everywhere = enumerate(context.comm.allgather(counts))
    kinds = [(rank, *call, n) for rank, calls in everywhere for call, n in sorted(calls.items())]
    rank, call, pattern, count = kinds[rng.integers(len(kinds))]
    if rank != context.rank:
        return {}
    plan = {"call": call, "pattern": pattern, "countdown": int(rng.integers(count)) + 1}
    if fault == "rekill":  # a job that recovers makes fewer calls
        plan["countdown"] = 1
    plan["code"] = -signal.SIGKILL if "kill" in fault else int(rng.choice(sorted(OUTAGE_CODES)))
    print(f"seed {seed}, rank {rank} of {context.size}: {fault} at {plan}", flush=True)
    return plan | {"is_lasting": fault == "outage"}


def fail_each_call():
    """Fail each file call of small writers once, and return how many of them have not finished."""
    os.environ["MPIDL_RETRY_SECONDS"] = "60"
    outages.FIRST_PAUSE = 0.001
    failures = 0
    arm()
    choice.DIRECT_BYTES = 8
    for options in (
        {"overwrite": True},
        {"overwrite": True, "shared": True},
        {"append": True, "direct": False},
        {"append": True},
    ):
        replace_samples(options)
        calls = Counter(list_calls())
        for (call, pattern), count in calls.items():
            for countdown in range(1, count + 1):
                try:
                    replace_samples(
                        options, code=errno.EIO, call=call, pattern=pattern, countdown=countdown
                    )
                except Exception:
                    failures += 1
                    print(options, call, pattern, countdown, traceback.format_exc(-3))
        print(options, calls.total(), "calls")
    return min(failures, 255)


def replace_samples(options, **plan):
    root = Path(tempfile.mkdtemp(dir=Path.cwd()))
    with ShardWriter(root / "set") as writer:
        writer.append(x=[0.0])
    set_plan(root, **plan)
    with ShardWriter(root / "set", **options) as writer:
        if options == {"append": True}:
            writer.append(x=[1.0])
            writer.append_parts(x=2.0)
        else:
            writer.append(x=[1.0, 2.0])
        if "append" in options:
            writer.commit()
    PLAN.root = b"/nowhere"
    assert read_dataset(root / "set")[0]["x"].tolist() == [0] * ("append" in options) + [1, 2]


def sync_small_files_early():
    """Each sync waits for the previous one, so that a job repeats the file calls of its trial."""
    start = early_sync.BackgroundSync.start
    early_sync.BackgroundSync.start = lambda background: background.finish() or start(background)
    early_sync.SYNC_BYTES = 1000


def main():
    sync_small_files_early()
    context = mpidl.init()
    for argument in sys.argv[1:]:
        text, fault = argument.split(":")
        seed = int(text)
        plan = draw_fault(seed, fault, context) if fault else {}
        os.environ["MPIDL_RETRY_SECONDS"] = "0.1" if fault == "outage" else "60"
        try:
            simulate(seed, Path(text).absolute(), context, **plan)
        except MpidlError as error:
            if not (fault == "outage" and error.agreed and outage_code(error)):
                raise
        if PLAN.failures:
            print("injected", flush=True)


if __name__ == "__main__":
    main()
