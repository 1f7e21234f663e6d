"""`python -m tests.interface`: see the package."""

from __future__ import annotations

import argparse
import sys

from tests.interface import lists


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.interface", description=__doc__)
    parser.add_argument("--release", action="store_true", help="record the working tree")
    if parser.parse_args().release:
        print(f"{lists.write()} public names written to {lists.PATH}")
        return 0
    differences = lists.find_differences()
    omitted = lists.find_unannounced(differences, lists.CHANGELOG.read_text())
    for line in differences:
        print(line, "(not in the changelog)" if line in omitted else "")
    return 1 if omitted else 0


if __name__ == "__main__":
    sys.exit(main())
