"""Select the tests of a tier and of the current number of ranks.

`--tier quick` is `make test`, and `--tier rest` is what `make test-full` adds. Without the option,
pytest runs whatever it is given. tests/README.md describes the markers.
"""

from collections import defaultdict

import pytest

from mpidl.comm import launcher

DEFAULT_RANKS = (2,)


def pytest_addoption(parser):
    parser.addoption("--tier", choices=("quick", "rest", "both"), help="see tests/README.md")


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
    _check_quick_ids(cases)
    seen = defaultdict(list)
    return [
        case
        for case in cases
        if _runs_on(case, ranks, seen)
        and tier in ("both", "quick" if _is_quick(case, ranks) else "rest")
    ]


def _rank_counts(item, default=DEFAULT_RANKS):
    marker = item.get_closest_marker("ranks")
    return marker.args if marker else default


def _is_quick(item, ranks):
    """Return whether `make test` includes a case on this number of ranks."""
    if item.get_closest_marker("mpi"):
        # Once for each test. An odd count comes first, because nothing divides evenly there.
        quick_count = 3 if 3 in _rank_counts(item) else 2
        if ranks != quick_count:
            return False
    marker = item.get_closest_marker("quick")
    if marker is not None:
        return not marker.args or item.callspec.id in marker.args
    return item.get_closest_marker("full") is None


def _check_quick_ids(cases):
    """Reject an id in `quick` that no case has: the test would leave the quick tier unnoticed."""
    marker = cases[0].get_closest_marker("quick")
    ids = {case.callspec.id for case in cases if hasattr(case, "callspec")}
    if marker is not None and (unknown := set(marker.args) - ids):
        raise pytest.UsageError(f"{cases[0].nodeid}: no case has the id {sorted(unknown)}")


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
