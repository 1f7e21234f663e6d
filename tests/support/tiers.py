"""Select the tests of a tier and of the current number of ranks.

`--tier quick` is `make test`, and `--tier rest` is what `make test-full` adds. `--tier both` is
their union. `--tier exhaustive` is what `make test-all` adds, which CI does not run. Without the
option, pytest runs whatever it is given. tests/README.md describes the markers.
"""

import re
from collections import defaultdict
from functools import cache

import pytest

from mpidl.comm import launcher

DEFAULT_RANKS = (2,)
LATER_MODULE = re.compile(r"^pytestmark = (\[[^]]*|.*)mark\.(full|peer|exhaustive)", re.MULTILINE)


def pytest_addoption(parser):
    tiers = "quick", "rest", "both", "exhaustive"
    parser.addoption("--tier", choices=tiers, help="see tests/README.md")


def pytest_ignore_collect(collection_path, config):
    """Do not import a file whose source shows that none of its tests will be selected."""
    tier = config.getoption("--tier")
    if tier is None or not collection_path.match("test_*.py"):
        return None
    ranks = launcher.size() if config.getoption("-m") == "mpi" else None
    return None if _may_have_tests(collection_path, tier, ranks) else True


@cache
def _may_have_tests(path, tier, ranks):
    """Return whether a file can have tests of this tier, and for this rank count if it is given."""
    source = path.read_text()
    if tier == "quick" and LATER_MODULE.search(source) and "mark.quick" not in source:
        return False
    if ranks is None or "tests.ranks.counts" in source:
        return True
    counts = re.findall(r"mark\.ranks\(([^)]*)", source)
    if not all(re.fullmatch(r"[\d, ]+", listed) for listed in counts):
        return True  # the counts are computed
    lists = [{int(count) for count in re.findall(r"\d+", listed)} for listed in counts]
    if not re.search(r"^pytestmark = .*mark\.ranks", source, re.MULTILINE):
        lists.append(set(DEFAULT_RANKS))
    if tier == "quick":
        return ranks in map(_quick_count, lists)
    return any(ranks in listed for listed in lists)


def _quick_count(counts):
    """Return the one rank count of a quick test: 3 if possible, where nothing divides evenly."""
    return 3 if 3 in counts else 2


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_collection_modifyitems(config, items):
    """Deselect before other plugins filter or shuffle, so that they cannot change the tiers."""
    tier, ranks = config.getoption("--tier"), launcher.size()
    functions = defaultdict(list)
    for item in items:
        functions[item.nodeid.partition("[")[0]].append(item)
    selected = {case for cases in functions.values() for case in _select(cases, tier, ranks)}
    config.hook.pytest_deselected(items=[item for item in items if item not in selected])
    items[:] = [item for item in items if item in selected]
    return (yield)


def _select(cases, tier, ranks):
    """Return the cases of one test function that a run of `tier` on `ranks` ranks includes."""
    if tier is None:
        return [case for case in cases if ranks in _rank_counts(case, default=(ranks,))]
    _check_ids(cases)
    if tier != "quick":
        _check_visible(cases)
    seen = defaultdict(list)
    wanted = ("quick", "rest") if tier == "both" else (tier,)
    repeated = _repeated(cases, ranks)
    return [
        case
        for case in cases
        if _runs_on(case, ranks, seen)
        and ("exhaustive" if case in repeated else _tier(case, ranks)) in wanted
    ]


def _repeated(cases, ranks):
    """Return the cases that CI omits on 2 ranks because it runs them on 3, or the reverse."""
    on_both = [case for case in cases if _is_in_rest_on_2_and_3(case)]
    if ranks not in (2, 3) or len(on_both) < 2:
        return set()
    # The parity of the bits, unlike that of the index, does not follow one two-valued parameter.
    return {case for index, case in enumerate(on_both) if index.bit_count() % 2 == ranks % 2}


def _is_in_rest_on_2_and_3(item):
    if not item.get_closest_marker("mpi") or item.get_closest_marker("alternating"):
        return False
    return {2, 3} <= set(_rank_counts(item)) and _tier(item, 3) == "rest"


def _tier(item, ranks):
    """Return the tier of a case on this number of ranks."""
    if _is_quick(item, ranks):
        return "quick"
    if item.get_closest_marker("mpi") and ranks == 4 and {2, 3} <= set(_rank_counts(item)):
        return "exhaustive"  # CI has an even and an odd count, and 4 ranks cost the most
    marker = item.get_closest_marker("exhaustive")
    is_kept = marker is None or (marker.args and item.callspec.id in marker.args)
    return "rest" if is_kept else "exhaustive"


def _rank_counts(item, default=DEFAULT_RANKS):
    marker = item.get_closest_marker("ranks")
    return marker.args if marker else default


def _is_quick(item, ranks):
    """Return whether `make test` includes a case on this number of ranks."""
    if item.get_closest_marker("mpi") and ranks != _quick_count(_rank_counts(item)):
        return False
    marker = item.get_closest_marker("quick")
    if marker is not None:
        return not marker.args or item.callspec.id in marker.args
    return not any(map(item.get_closest_marker, ("full", "exhaustive", "peer")))


def _check_ids(cases):
    """Reject an id in a marker that no case has: the test would leave its tier unnoticed."""
    ids = {case.callspec.id for case in cases if hasattr(case, "callspec")}
    for marker in filter(None, map(cases[0].get_closest_marker, ("quick", "exhaustive"))):
        if unknown := set(marker.args) - ids:
            raise pytest.UsageError(f"{cases[0].nodeid}: no case has the id {sorted(unknown)}")


def _check_visible(cases):
    """Reject a marker that `_may_have_tests` overlooks: another section would omit the test."""
    for case in cases:
        for ranks in _rank_counts(case) if case.get_closest_marker("mpi") else [None]:
            if not _may_have_tests(case.path, _tier(case, ranks), ranks):
                raise pytest.UsageError(f"{case.nodeid}: its markers must be written in its file")


def _runs_on(item, ranks, seen):
    """Return whether a case runs on this number of ranks in any tier."""
    if item.get_closest_marker("mpi") is None:
        return True
    counts = _rank_counts(item)
    if item.get_closest_marker("alternating") and {3, 4} <= set(counts) and ranks in (3, 4):
        return _parity(item, seen) == ranks % 2
    return ranks in counts


def _parity(item, seen):
    """Return the parity of the sum of the positions of a case's values in their parameter lists.

    Args:
        seen: For each parameter list, the values of the cases before this one; updated.
    """
    given = [mark.args[0] for mark in item.iter_markers("parametrize")]
    groups = [(names,) if isinstance(names, str) else tuple(names) for names in given]
    of_fixtures = item.callspec.params.keys() - {name for names in groups for name in names}
    total = 0
    for names in [*groups, *((name,) for name in sorted(of_fixtures))]:
        values = [item.callspec.params[name] for name in names]
        if values not in seen[names]:
            seen[names].append(values)
        total += seen[names].index(values)
    return total % 2
