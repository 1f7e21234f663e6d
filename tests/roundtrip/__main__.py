"""Run the round trip for a range of seeds: `python -m tests.roundtrip 0 5000`."""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.roundtrip.check import PASSED, round_trip


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("start", type=int)
    parser.add_argument("stop", type=int)
    parser.add_argument("--keep", type=Path, help="keep each table in KEEP/SEED")
    parser.add_argument("--verbose", action="store_true", help="also list the options needed")
    args = parser.parse_args()
    verdicts: Counter[str] = Counter()
    for seed in range(args.start, args.stop):
        with TemporaryDirectory() as temporary:
            folder = args.keep / str(seed) if args.keep else Path(temporary)
            folder.mkdir(parents=True, exist_ok=True)
            verdict, detail, dialect = round_trip(seed, folder)
        verdicts[verdict] += 1
        if verdict not in PASSED[: 1 if args.verbose else 2]:
            print(f"{seed} {verdict}: {' '.join(detail.split())}\n    {dialect}", flush=True)
    total = verdicts.total()
    print("; ".join(f"{name}: {n} ({n / total:.1%})" for name, n in verdicts.most_common()))
    return int(not set(verdicts) <= set(PASSED) or verdicts["exact"] < 0.9 * total)


if __name__ == "__main__":
    sys.exit(main())
