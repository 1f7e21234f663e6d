"""Compare this tree with the last release on generated programs, and report each difference."""

import argparse
import sys
import tempfile
from collections import Counter
from contextlib import closing
from pathlib import Path

from tests.paths import ROOT
from tests.promise.generated.comparison import LAST_RELEASE, Tree, compare, extract_release
from tests.promise.generated.programs import FAMILIES, find_family

MIN_SUCCEEDED = 0.7


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.promise.generated", description=__doc__)
    parser.add_argument("first", type=int, help="the first seed")
    parser.add_argument("stop", type=int, help="the seed after the last one")
    parser.add_argument("--keep", type=Path, help="a new folder for the files of all programs")
    parser.add_argument("--verbose", action="store_true", help="also print why programs fail")
    parser.add_argument("--family", choices=FAMILIES, help="run only the seeds of this family")
    options = parser.parse_args()
    seeds = range(options.first, options.stop)
    if options.family:
        seeds = [seed for seed in seeds if find_family(seed) == options.family]
    verdicts = Counter()
    succeeded = 0
    with (
        tempfile.TemporaryDirectory(prefix="mpidl-compare-") as scratch,
        closing(Tree(extract_release())) as old,
        closing(Tree(ROOT)) as new,
    ):
        folder = Path(options.keep or scratch).resolve()
        for seed in seeds:
            outcome = compare(seed, old, new, folder / str(seed))
            verdicts[outcome.verdict] += 1
            succeeded += outcome.has_succeeded
            if outcome.detail and (options.verbose or outcome.verdict != "invalid"):
                print(f"{seed} {outcome.verdict}: {outcome.detail}", flush=True)
    print(f"{succeeded} of {len(seeds)} programs succeed with {LAST_RELEASE}: {dict(verdicts)}")
    return len(seeds) >= 100 and succeeded < MIN_SUCCEEDED * len(seeds)  # too little was compared


if __name__ == "__main__":
    sys.exit(main())
