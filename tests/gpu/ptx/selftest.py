"""Run mpidl's GPU self-test on the interpreter: `python -m tests.gpu.ptx.selftest`.

Nothing is timed.
"""

import argparse
import os
import time

import mpidl  # noqa: F401  (loads MPI first)
from tests.gpu.ptx.install import install


def main(words, share):
    install()
    import cupy

    from mpidl.backend.cuda.checks import trials
    from mpidl.backend.cupy_ops import CupyOps

    cupy.cuda.set_allocator(None)  # without a pool, every access beyond an array is a fault
    trials.measure, trials.LARGE, trials.say = lambda ops, work: 1.0, 1, lambda **record: None
    part, parts = map(int, share.split("/"))
    list_variants = trials.list_variants
    trials.list_variants = lambda *args: list_variants(*args)[part::parts] or list_variants(*args)
    failures = 0
    for name, trial in trials.trials(CupyOps()):
        if name == trials.COMPILING or (words and not any(word in name for word in words)):
            continue
        start = time.process_time()
        try:
            gap = trial()["gap"]
            problem = "" if gap <= 1 else f"{gap:.3g} times the tolerance"
        except Exception as error:
            problem = f"{type(error).__name__}: {error}"
        failures += bool(problem)
        seconds = time.process_time() - start
        print(f"{'FAILED' if problem else 'passed'} {name} ({seconds:.1f} s) {problem}", flush=True)
    return int(failures > 0)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("words", nargs="*", help="run only tests whose name contains one of these")
    parser.add_argument("--share", default="0/1", help="K/N: every Nth kernel variant from K on")
    os._exit(main(**vars(parser.parse_args())))  # CuPy's destructors would outlive their modules
