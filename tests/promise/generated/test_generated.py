"""Generated programs give the results of the last release. The command runs many more."""

from contextlib import chdir, closing
from itertools import count, islice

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
from tests.promise.generated.programs import draw_program, find_family
from tests.promise.stored import RESULTS


@pytest.mark.core
def test_the_last_release_is_that_of_the_stored_files():
    assert max(RESULTS, key=Version) == LAST_RELEASE


def check_programs(seeds, tmp_path):
    for package in ("torch", "xarray"):
        require(package)
    try:
        release = extract_release(LAST_RELEASE)
    except LookupError as error:
        pytest.skip(str(error))
    with closing(Tree(release)) as old, closing(Tree(ROOT)) as new:
        outcomes = {seed: compare(seed, old, new, tmp_path / str(seed)) for seed in seeds}
    assert not {seed: each for seed, each in outcomes.items() if each.verdict == "different"}
    assert any(each.has_succeeded for each in outcomes.values())


@pytest.mark.ci("1-8")
@pytest.mark.slow
@pytest.mark.parametrize(("ranks", "programs"), [(1, 8), (3, 3)])
def test_a_sample_of_programs_is_unchanged(ranks, programs, tmp_path):
    def has_ranks(seed):
        (tmp_path / f"drawn-{seed}").mkdir()
        with chdir(tmp_path / f"drawn-{seed}"):
            return {1, *(step.ranks for step in draw_program(seed))} == {1, ranks}

    seeds = (seed for seed in count() if find_family(seed) == "commands" and has_ranks(seed))
    check_programs(islice(seeds, programs), tmp_path)


def test_a_loop_a_job_and_edits_after_init_are_unchanged(tmp_path):
    check_programs([3, 6, 9], tmp_path)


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
