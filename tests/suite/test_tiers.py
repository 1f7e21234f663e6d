"""The tiers divide the tests without losing one, and the summary reports what did not run."""

import os
import subprocess

import pytest

from tests.paths import ROOT

pytest_plugins = ["pytester"]

OPTIONS = (
    "--disable-plugin-autoload",
    "-p",
    "tests.support.tiers",
    "-p",
    "random_order",
    "-W",
    "ignore",
)
SUITE = """
import pytest
from pytest import mark

def test_plain(): pass

@mark.full
def test_slow(): pass

@mark.quick("b")
@mark.parametrize("name", "abc")
def test_matrix(name): pass

@mark.quick("a")
@mark.exhaustive("b")
@mark.parametrize("name", "abc")
def test_large(name): pass

@mark.exhaustive
def test_long(): pass

@mark.mpi
def test_default(): pass

@mark.mpi
@mark.ranks(1, 2, 3, 4)
def test_any(): pass

@mark.mpi
@mark.full
@mark.alternating
@mark.ranks(3, 4)
@mark.parametrize("first", "ab")
@mark.parametrize("second", "xy")
def test_pairs(first, second): pass
"""


@pytest.fixture
def collect(pytester, monkeypatch):
    pytester.makepyfile(test_suite=SUITE)

    def run(ranks, *options):
        monkeypatch.setattr("tests.support.tiers.launcher.size", lambda: ranks)
        recorder = pytester.inline_run(*OPTIONS, "--collect-only", *options)
        items = recorder.getcall("pytest_collection_finish").session.items
        return {item.name.removeprefix("test_") for item in items}

    return run


def test_unit_tests_are_in_exactly_one_tier(collect):
    tiers = {
        "quick": {"plain", "matrix[b]", "large[a]"},
        "rest": {"slow", "matrix[a]", "matrix[c]", "large[b]"},
        "exhaustive": {"large[c]", "long"},
    }
    assert {tier: collect(1, f"--tier={tier}", "-m", "not mpi") for tier in tiers} == tiers


@pytest.mark.parametrize("order", ["none", "global"])
@pytest.mark.parametrize(
    ("ranks", "quick", "rest"),
    [
        (1, set(), {"any"}),
        (2, {"default"}, {"any"}),
        (3, {"any"}, {"pairs[x-b]", "pairs[y-a]"}),
        (4, set(), {"pairs[x-a]", "pairs[y-b]"}),
    ],
)
def test_rank_tests_run_once_for_each_count(collect, order, ranks, quick, rest):
    options = ("-m", "mpi", f"--random-order-bucket={order}")
    assert collect(ranks, "--tier=quick", *options) == quick
    assert collect(ranks, "--tier=rest", *options) == rest
    assert collect(ranks, "--tier=both", *options) == quick | rest
    assert collect(ranks, "--tier=exhaustive", *options) == ({"any"} if ranks == 4 else set())


def test_ci_divides_a_matrix_between_2_and_3_ranks(collect, pytester):
    suite = SUITE.replace("@mark.alternating\n@mark.ranks(3, 4)", "@mark.ranks(2, 3)")
    pytester.makepyfile(test_suite=suite)
    halves = {2: {"pairs[x-b]", "pairs[y-a]"}, 3: {"pairs[x-a]", "pairs[y-b]"}}
    for ranks, half in halves.items():
        assert collect(ranks, "--tier=rest", "-k", "pairs") == half
        assert collect(ranks, "--tier=exhaustive", "-k", "pairs") == halves[5 - ranks]


def test_without_a_tier_only_explicit_rank_counts_apply(collect):
    assert collect(5, "-m", "mpi") == {"default"}


@pytest.mark.parametrize(
    ("marks", "tier", "ranks", "is_imported"),
    [
        ("mark.mpi", "quick", 2, True),
        ("mark.mpi", "rest", 3, False),
        ("[mark.mpi, mark.ranks(2, 3)]", "quick", 2, False),
        ("[mark.mpi, mark.ranks(2, 3)]", "rest", 2, True),
        ("[mark.mpi, mark.ranks(*range(5))]", "rest", 4, True),
        ("[\n    mark.mpi,\n    mark.full,\n]", "quick", 2, False),
    ],
)
def test_files_are_selected_before_the_import(collect, pytester, marks, tier, ranks, is_imported):
    source = f"from pytest import mark\npytestmark = {marks}\nopen('imported', 'w').close()"
    pytester.makepyfile(test_suite=source)
    collect(ranks, f"--tier={tier}", "-m", "mpi")
    assert (pytester.path / "imported").exists() == is_imported


def test_an_unknown_case_id_is_an_error(pytester):
    pytester.makepyfile(test_suite=SUITE.replace('quick("b")', 'quick("gone")'))
    result = pytester.runpytest_inprocess(*OPTIONS, "--tier=quick")
    assert result.ret == pytest.ExitCode.USAGE_ERROR and "gone" in result.stderr.str()


MOCK_PYTHON = """#!/bin/sh
case "$*" in
*pytest*) printf "SKIPPED [2] a.py:1: $SKIP\\nSKIPPED [3] b.py: $SKIP\\n"
    exit $STATUS ;;
*torch*) exit $NO_TORCH ;;
esac
"""


@pytest.mark.parametrize(
    ("ci", "no_torch", "skip", "status", "expected", "line"),
    [
        ("true", 0, "no IPv6", 0, 0, "passed  unit tests"),
        ("", 0, "no IPv6", 1, 1, "FAILED  unit tests"),
        ("", 1, "no IPv6", 0, 0, "all  tests with PyTorch"),
        ("true", 1, "no IPv6", 0, 1, "FAILED  tests with PyTorch"),
        ("", 0, "unlisted", 0, 0, "5  unlisted"),
        ("true", 0, "unlisted", 0, 1, "FAILED  b.py: unlisted"),
    ],
)
def test_the_summary_and_exit_status(tmp_path, ci, no_torch, skip, status, expected, line):
    for name, text in {"python": MOCK_PYTHON, "g++": "#!/bin/sh\n"}.items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    variables = {"CI": ci, "NO_TORCH": str(no_torch), "STATUS": str(status), "SKIP": skip}
    env = os.environ | variables | {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    command = [ROOT / "scripts" / "test.sh", "unit"]
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == expected, done.stdout + done.stderr
    assert line in done.stdout  # exact: the columns of the summary
    assert f"5  {skip}" in done.stdout
