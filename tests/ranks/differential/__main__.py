"""Run the cases of a range of seeds, and print each one that is not equal and the tally.

mpirun -n 3 python -m tests.ranks.differential 0 500
mpirun -n 3 python -m tests.ranks.differential --jobs 0 500
"""

import argparse
import faulthandler
import gc
import os
import sys
import tempfile
from collections import Counter
from importlib import import_module
from pathlib import Path

import mpidl.torch as hvd
from mpidl.comm.context import init
from tests.ranks.differential.jobs import draw_job, run_job
from tests.ranks.differential.outcomes import VERDICTS, run_case
from tests.ranks.differential.recipes import draw

CASE_SECONDS = 300  # after which a case counts as hung


def run_seeds(seeds, context, folder, *, jobs):
    """Yield the outcome of each seed; a case that hangs ends the job with its stack."""
    for count, seed in enumerate(seeds, 1):
        faulthandler.dump_traceback_later(CASE_SECONDS, exit=True)
        run, recipe = (run_job, draw_job(seed)) if jobs else (run_case, draw(seed))
        outcome = run(recipe, context, folder)
        faulthandler.cancel_dump_traceback_later()
        if context.is_root and (outcome.verdict != "equal" or not outcome.is_acceptable):
            print("expected:" if outcome.is_acceptable else "FAILED:", outcome, flush=True)
        if context.is_root and count % 10 == 0:
            print(f"{count} of {len(seeds)} cases done", flush=True)
        yield outcome


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("start", type=int, help="first seed; even seeds are runs, odd ones loops")
    parser.add_argument("stop", type=int, help="the seed after the last")
    parser.add_argument("step", type=int, nargs="?", default=1)
    parser.add_argument("--jobs", action="store_true", help="run the cases of jobs.py")
    arguments = parser.parse_args()
    hvd.init()
    import_module("torch._dynamo")
    gc.freeze()  # or each full collection would visit all of PyTorch
    context = init()
    with tempfile.TemporaryDirectory() as local:
        folder = Path(context.bcast_object(local, str))
        os.environ["XDG_CONFIG_HOME"] = str(folder / "config")
        seeds = range(arguments.start, arguments.stop, arguments.step)
        outcomes = list(run_seeds(seeds, context, folder, jobs=arguments.jobs))
    if context.is_root:
        tally = Counter(outcome.verdict for outcome in outcomes)
        errors = [outcome.error for outcome in outcomes if outcome.verdict == "equal"]
        print(", ".join(f"{tally[verdict]} {verdict}" for verdict in VERDICTS))
        print(f"largest relative error of the equal cases: {max(errors, default=0):.1e}")
        if arguments.jobs:
            agreeing = sum(outcome.check_agrees for outcome in outcomes)
            print(f"mpidl check agrees with the reference in {agreeing} of {len(outcomes)} cases")
    return int(not all(outcome.is_acceptable for outcome in outcomes))


if __name__ == "__main__":
    sys.exit(main())
