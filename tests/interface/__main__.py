"""`python -m tests.interface`: see the package."""

from __future__ import annotations

import argparse
import sys

import mpidl
from tests.interface import history, lists


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.interface", description=__doc__)
    parser.add_argument("--write", action="store_true", help="record the working tree's interface")
    parser.add_argument("--release", action="store_true", help="record it for this version too")
    options = parser.parse_args()
    if options.write or options.release:
        count = lists.write_present(mpidl.__version__ if options.release else "")
        print(f"{count} public names written to {history.PATH}")
        return 0
    lost = {name: lists.losses(name) for name in lists.NAMES}
    for name, lines in lost.items():
        print(
            *(f"lost since {name}: {line}" for line in lines), sep="\n", end="\n" if lines else ""
        )
    return 1 if any(lost.values()) else 0


if __name__ == "__main__":
    sys.exit(main())
