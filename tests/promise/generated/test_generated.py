"""The comparison with the last release runs, and finds a difference where there is one."""

from contextlib import closing
from itertools import count

import numpy as np
import pytest
from packaging.version import Version

from tests.jobs.helpers import require
from tests.paths import ROOT
from tests.promise.generated.comparison import (
    LAST_RELEASE,
    Tree,
    compare,
    extract_release,
    find_difference,
)
from tests.promise.generated.programs import FAMILIES, find_family
from tests.promise.stored import RESULTS


@pytest.mark.core
def test_the_last_release_is_that_of_the_stored_files():
    assert max(RESULTS, key=Version) == LAST_RELEASE


@pytest.mark.slow
def test_programs_of_each_family_are_compared(tmp_path):
    for package in ("torch", "xarray"):
        require(package)
    try:
        release = extract_release()
    except LookupError as error:
        pytest.skip(str(error))
    seeds = [next(seed for seed in count() if find_family(seed) == name) for name in FAMILIES]
    with closing(Tree(release)) as old, closing(Tree(ROOT)) as new:
        outcomes = [compare(seed, old, new, tmp_path / str(seed)) for seed in seeds]
    assert any(outcome.verdict == "same" for outcome in outcomes), outcomes


@pytest.mark.core
@pytest.mark.parametrize(
    ("old", "new", "differs"),
    [
        ({"a": 1.0}, {"a": 1.00001, "b": 2}, False),
        ({"json": {"seconds": 1.0}}, {"json": {"seconds": 9.0}}, False),
        ({"a": 1.0}, {"a": 1.01}, True),
        ({"a": 1}, {}, True),
        ([1, 2], [1, 2, 3], True),
        (np.array([1.0, np.nan]), np.array([1.0, np.nan]), False),
        (np.ones(2), np.ones((2, 1)), True),
        (np.ones(2), np.ones(2, "f4"), True),
        (np.arange(3), np.arange(3)[::-1], True),
    ],
)
def test_values_may_round_and_keys_may_be_added(old, new, differs):
    assert bool(find_difference(old, new)) == differs
