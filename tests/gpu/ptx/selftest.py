"""Run mpidl's GPU self-test on the interpreter: `python -m tests.gpu.ptx.selftest`.

Nothing is timed.
"""

import argparse
import os
import time
from itertools import chain

import mpidl  # noqa: F401  (loads MPI first)
from tests.gpu.ptx.install import install


def main(words, share):
    install()
    import cupy

    from mpidl.backend.cuda.checks import needs, trials
    from mpidl.backend.cuda.checks.verdict import TrialResult
    from mpidl.backend.cupy_ops import CupyOps

    cupy.cuda.set_allocator(None)  # without a pool, every access beyond an array is a fault
    trials.measure, trials.LARGE = lambda ops, work: 1.0, 1
    part, parts = map(int, share.split("/"))
    ops, variants, failures = CupyOps(), {}, 0
    for trial in needs.list_trials(needs.list_all_needs(ops.half_types), ops.capability):
        if not words or any(word in trial.name for word in words):
            variants.setdefault(trial.subject, []).append(trial)
    for trial in chain(*(each[part::parts] or each for each in variants.values())):
        name, start = trial.name, time.process_time()
        result = trials.run_trial(ops, trial, lambda **record: None)
        problem = TrialResult(name=name, **result).reason
        failures += bool(problem)
        seconds = time.process_time() - start
        print(f"{'FAILED' if problem else 'passed'} {name} ({seconds:.1f} s) {problem}", flush=True)
    return int(failures > 0)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("words", nargs="*", help="run only tests whose name contains one of these")
    parser.add_argument("--share", default="0/1", help="K/N: every Nth kernel variant from K on")
    os._exit(main(**vars(parser.parse_args())))  # CuPy's destructors would outlive their modules
