"""Draws a sample from the slow cases, and divides the tests into slices."""

import zlib
from collections import Counter, defaultdict

from tests.suite.launches import get_original
from tests.suite.tiers import TIER

SLICES = 20  # also in the Makefile and the GitHub workflow
CASES_PER_SLICE = 50  # slow cases of one file
# The cases that a sample takes from each function. A job costs about ten times as much as a test on
# ranks, so the number depends on the folder.
SAMPLE_SIZES = {"jobs": 2, "gpu": 4, "unit": 16}
DEFAULT_SAMPLE_SIZE = 8


def hash_text(text):
    return zlib.crc32(text.encode())


def draw_sample(items, number):
    """Return all tests of the core and of CI, and some slow cases of each function.

    Consecutive numbers take the cases of a function in turn. The marker `covering` adds cases.
    """
    sample = set()
    functions = defaultdict(list)
    for item in items:
        if item.stash[TIER] == "slow":
            functions[item.nodeid.partition("[")[0]].append(item)
        else:
            sample.add(item)
    for name, cases in functions.items():
        cases.sort(key=lambda item: hash_text(item.nodeid))
        folder = name.removeprefix("tests/").partition("/")[0]
        size = SAMPLE_SIZES.get(folder, DEFAULT_SAMPLE_SIZE)
        start = number * size % len(cases)
        rotated = cases[start:] + cases[:start]
        chosen = rotated[:size]
        if marker := cases[0].get_closest_marker("covering"):
            chosen += complete_cover(chosen, rotated, marker.kwargs["features"])
        sample.update(chosen)
    return sample


def complete_cover(chosen, cases, list_features):
    """Return a greedy choice of further cases that have all the features that `chosen` lacks."""
    features = {case: set(list_features(**get_original(case).callspec.params)) for case in cases}
    missing = set().union(*features.values()).difference(*map(features.get, chosen))
    further = []
    while missing:
        further.append(max(cases, key=lambda case: len(features[case] & missing)))
        missing -= features[further[-1]]
    return further


def assign_slices(items):
    """Return the slice of each test. It does not depend on the tests of other files.

    The tests of a file share their fixtures, so only a large file continues in the next slices.
    """
    slices = {}
    counts = Counter()
    for item in items:
        file = item.nodeid.partition("::")[0]
        offset = 0
        if item.stash[TIER] == "slow":
            offset = counts[file] // CASES_PER_SLICE
            counts[file] += 1
        slices[item] = (hash_text(file) + offset) % SLICES
    return slices
