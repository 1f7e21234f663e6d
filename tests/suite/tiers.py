"""When a test runs: the tier that follows from its folder and its markers.

@pytest.mark.slow                        # all cases, except for those below
@pytest.mark.core("adam", "sgd-*")       # the cases with these ids
@pytest.mark.ci("adam", on="ranks4")     # one case under a further launch
"""

import re

import pytest

from tests.suite.launches import LAUNCH, Repetition, get_original

TIERS = "core", "ci", "slow"
CORE_FOLDERS = "tests/unit/", "tests/ranks/"
TIER = pytest.StashKey[str]()
LATER_FILE = re.compile(r"(?m)^pytestmark = (?:.|\n    )*mark\.(ci|slow)\b(?!\()")


def may_have_core_tests(path, root):
    """Judge a test file by its text, since importing it and its libraries takes much longer."""
    text = path.read_text()
    is_core_by_default = path.relative_to(root).as_posix().startswith(CORE_FOLDERS)
    return "mark.core" in text or (is_core_by_default and not LATER_FILE.search(text))


def check_core_files(items, root):
    """Reject a test of the core that a run of the core would not collect."""
    for path in {item.path for item in items if item.stash[TIER] == "core"}:
        if not may_have_core_tests(path, root):
            raise pytest.UsageError(f"{path} has tests of the core, so it must contain mark.core")


def get_case(item):
    """Return the part of a test's name that is in brackets, without a further launch."""
    return get_original(item).name.partition("[")[2][:-1]


def matches(pattern, case):
    """Return whether a case's id equals a pattern, in which `*` stands for any characters."""
    return re.fullmatch(".*".join(map(re.escape, pattern.split("*"))), case) is not None


def find_marked_tier(item, on):
    """Return the tier that the markers for a launch give, or None. `on=None` is the main launch."""
    for node in item.iter_parents():
        markers = [m for m in node.own_markers if m.name in TIERS and m.kwargs.get("on") == on]
        named = [m.name for m in markers if any(matches(p, get_case(item)) for p in m.args)]
        if named:
            return min(named, key=TIERS.index)
        # The markers of `pytest.param` follow those of the function, and override them.
        if general := [marker.name for marker in markers if not marker.args]:
            return general[-1]
    return None


def find_tier(item):
    if not isinstance(item, Repetition):
        default = "core" if item.nodeid.startswith(CORE_FOLDERS) else "ci"
        return find_marked_tier(item, on=None) or default
    return find_marked_tier(item, on=str(item.stash[LAUNCH])) or "slow"


def find_unused_patterns(cases):
    """Return the patterns in the markers of a function that match none of its cases."""
    return [
        pattern
        for marker in cases[0].own_markers
        if marker.name in TIERS
        for pattern in marker.args
        if not any(matches(pattern, get_case(item)) for item in cases)
    ]


def assign_tiers(items):
    """Leave each test with the marker of its own tier alone, so that `-m` selects by tier."""
    for item in items:
        item.stash[TIER] = find_tier(item)
    for node in {node for item in items for node in item.iter_parents()}:
        node.own_markers[:] = [marker for marker in node.own_markers if marker.name not in TIERS]
    for item in items:
        item.add_marker(item.stash[TIER])
