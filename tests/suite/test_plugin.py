"""Plain pytest selects by tier, starts ranks, and reports whatever failed or did not run."""

import re
import shlex
import subprocess
import sys
from itertools import chain

import pytest

from tests.paths import ROOT
from tests.suite import short
from tests.suite.sampling import SLICES
from tests.suite.warm.control import find_servers
from tests.support.account import make_user_environment

pytest_plugins = ["pytester"]

SETTINGS = """
[pytest]
addopts = --disable-plugin-autoload -p timeout -p pytest_mpi -p tests.suite.plugin
testpaths = tests
filterwarnings = ignore::pytest.PytestUnknownMarkWarning
"""
TIERED = """
from pytest import mark, param

def test_plain(): pass

@mark.core("a")
@mark.ci("b*")
@mark.slow
@mark.parametrize("name", ["a", "b1", "c", param("d", marks=mark.ci)])
def test_cases(name): pass

@mark.mpi
@mark.ranks(2, 3, 4)
@mark.environments("host", "rocm")
@mark.ci(on="ranks4")
def test_sum(): pass
"""
CORE = {"plain", "cases[a]", "sum"}
CI = {"cases[b1]", "cases[d]", "sum[ranks4]", "job"}
SLOW = {"cases[c]", "sum[ranks2]", "sum[rocm]"}
MATRICES = """
from pytest import mark

pytestmark = mark.slow

@mark.covering(features=lambda n: [n])
@mark.parametrize("n", range(60))
def test_stored(n): pass

@mark.covering(features=lambda n: [("a", n % 5), ("b", n % 7)])
@mark.parametrize("n", range(35))
def test_sweep(n): pass

@mark.parametrize("n", range(6))
def test_matrix(n): pass
"""
ON_RANKS = """
import os, pytest

pytestmark = pytest.mark.mpi

@pytest.fixture
def world():
    from mpi4py import MPI
    return MPI.COMM_WORLD

def test_first(world): assert world.allreduce(1) == 2

def test_second(world): {second}

def test_third(world): assert world.allreduce(1) == 2
"""


@pytest.fixture
def project(pytester):
    pytester.makeini(SETTINGS)
    return pytester


@pytest.fixture
def collect(project):
    project.makepyfile(**{"tests/unit/test_a": TIERED, "tests/jobs/test_b": "def test_job(): pass"})

    def run(arguments):
        output = str(project.runpytest("--collect-only", "-q", *shlex.split(arguments)).stdout)
        return set(re.findall(r"^tests/\S+::test_(\S+)$", output, re.M)), output

    return run


@pytest.fixture
def run(project, pytestconfig):
    def run_pytest(source, *arguments):
        project.makepyfile(**{"tests/ranks/test_a": source})
        command = [sys.executable, "-m", "pytest", "-rA", *arguments]
        env = make_user_environment() | find_servers(pytestconfig) | {"PYTHONPATH": str(ROOT)}
        done = subprocess.run(command, env=env, capture_output=True, text=True)
        lines = re.findall(r"^(PASSED|FAILED|ERROR) \S+::test_(\S+)", done.stdout, re.M)
        outcomes = {name: outcome for outcome, name in lines}
        assert done.returncode == bool(set(outcomes.values()) - {"PASSED"}), done
        return outcomes, done.stdout

    return run_pytest


@pytest.mark.core
@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("", CORE),
        ("--lf", CORE),
        ("-m ci", CI),
        ("-m slow", SLOW),
        ("-m 'not mpi'", CORE - {"sum"}),
        ("-k test_job", {"job"}),
        ("tests", CORE | CI | SLOW),
        ("--all", CORE | CI | SLOW),
        ("tests/unit/test_a.py::test_sum[rocm]", {"sum[rocm]"}),
    ],
)
def test_selection(collect, arguments, expected):
    assert collect(arguments)[0] == expected


@pytest.mark.parametrize("arguments", ["", "tests/unit", "-k cases", "-m mpi"])
def test_the_advised_commands_run_what_was_left_out(collect, arguments):
    names, output = collect(arguments)
    for count, advice in re.findall(r"left out: (\d+) .*: pytest (.*)", output):
        further = collect(advice)[0]
        assert len(further - names) == int(count)
        names |= further
    assert names == collect(f"--all {arguments}")[0]


def test_the_short_run_takes_the_core_of_its_subjects(collect, project, monkeypatch):
    project.makepyfile(**{"tests/unit/test_other": "def test_other(): pass"})
    monkeypatch.setattr(short, "SUBJECTS", {"a": "unit/test_a.py", "b": "jobs"})
    monkeypatch.setattr(short, "LEFT_OUT", "unit/test_a.py::test_plain")
    assert collect("--short")[0] == CORE - {"plain"}
    assert collect("--short -m ci")[0] == CI


@pytest.mark.static
def test_the_short_run_names_existing_tests():
    for entry in " ".join([*short.SUBJECTS.values(), short.LEFT_OUT]).split():
        file, _, function = entry.partition("::")
        path = ROOT / "tests" / file
        if not path.is_dir():
            text = path.read_text()
            for name in re.findall(r'repeat_on_threads\(\s*"(\w+)"', text):
                text += next((ROOT / "tests/ranks").rglob(f"{name}.py")).read_text()
            assert f"def {function}" in text, entry


def test_the_core_imports_no_file_of_later_tiers_and_misses_no_test(project):
    later = "import missing\npytestmark = [\n    missing.mark.mpi,\n    missing.mark.slow,\n]"
    hidden = "from pytest import mark as m\n@m.core\ndef test_c(): pass"
    files = {"unit/test_a": "def test_a(): pass", "unit/test_b": later, "jobs/test_c": hidden}
    project.makepyfile(**{f"tests/{name}": text for name, text in files.items()})
    result = project.runpytest("--workers=1")
    assert not result.ret and "left out: 2 file(s)" in str(result.stdout)
    assert "test_c.py has tests of the core" in str(project.runpytest("tests/jobs").stderr)


def test_the_slices_of_a_sample_have_each_of_its_tests_once(collect, project):
    project.makepyfile(**{"tests/jobs/test_c": MATRICES})
    slices = [collect(f"--all --sample=1 --slice={number}")[0] for number in range(SLICES)]
    assert sorted(chain(*slices)) == sorted(collect("--all --sample=1")[0])
    assert sum(any("stored" in name for name in names) for names in slices) == 2


def test_a_sample_has_every_function_and_feature_and_the_cases_in_turn(collect, project):
    project.makepyfile(**{"tests/jobs/test_c": MATRICES})
    drawn = []
    for number in range(3):
        names = collect(f"--all --sample={number}")[0]
        assert names >= CORE | CI | SLOW | {f"stored[{n}]" for n in range(60)}
        swept = [n for n in range(35) if f"sweep[{n}]" in names]
        assert len({n % 5 for n in swept}) == 5 and len({n % 7 for n in swept}) == 7
        assert len(swept) <= 8
        drawn += [n for n in range(6) if f"matrix[{n}]" in names]
    assert sorted(drawn) == list(range(6))


@pytest.mark.static
def test_the_whole_runs_list_every_slice():
    assert f"seq 0 {SLICES - 1})" in (ROOT / "Makefile").read_text()
    matrix = ",".join(map(str, range(SLICES)))
    assert f"[{matrix}]" in (ROOT / ".github/workflows/ci.yml").read_text()


def test_a_marker_that_names_no_case_is_reported(collect, project):
    project.makepyfile(**{"tests/unit/test_a": TIERED.replace('core("a")', 'core("gone")')})
    assert "no case has the id 'gone'" in collect("")[1]


@pytest.mark.slow("hang")
@pytest.mark.parametrize(
    ("second", "message"),
    [
        pytest.param("assert world.rank == 0", "on rank 1 of 2", id="one rank"),
        pytest.param("assert world.rank == 0; world.Barrier()", "on rank 1 of 2", id="hang"),
        pytest.param("world.Barrier(); os._exit(0)", "during this test", id="exit"),
    ],
)
def test_a_failure_on_any_rank_fails_that_test_alone(run, second, message):
    outcomes, output = run(ON_RANKS.format(second=second))
    assert outcomes == {"first": "PASSED", "second": "FAILED", "third": "PASSED"}
    assert message in output


def test_exitfirst_and_last_failed_cover_slow_tests_on_ranks(run):
    source = ON_RANKS.replace("def test_second", "@pytest.mark.slow\ndef test_second")
    outcomes, _ = run(source.format(second="assert False"), "tests", "-x")
    assert outcomes == {"first": "PASSED", "second": "FAILED"}
    assert run(source.format(second="pass"), "--lf")[0] == {"second": "PASSED"}


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("def test_a(): atexit.register(os._exit, 3)", "after this test"),
        ("def test_a(): pass\nif 'worker-folder' in str(sys.argv): del test_a", "before it ran"),
    ],
    ids=["at exit", "lost test"],
)
def test_a_worker_that_fails_outside_its_tests_fails_the_run(run, source, message):
    outcomes, output = run(f"import atexit, os, sys\n{source}")
    assert outcomes == {"a": "FAILED"}
    assert message in output


def test_strict_skips_accepts_only_listed_reasons(run):
    source = "from pytest import skip\ndef test_a(): skip('no IPv6')\ndef test_b(): skip('lazy')"
    assert run(source, "--strict-skips")[0] == {"b": "FAILED"}


@pytest.mark.parametrize("workers", [1, 2])
def test_no_test_starts_after_the_time_limit(run, workers):
    outcomes, output = run("def test_a(): pass", "--minutes=0", f"--workers={workers}")
    assert not outcomes
    assert "1 test(s), because the time ran out" in output


@pytest.mark.slow
@pytest.mark.parametrize("marker", ["core", "mpi"], ids=["one process", "on ranks"])
def test_the_time_limit_stops_a_running_worker(run, marker):
    source = f"import pytest, time\n@pytest.mark.{marker}\n"
    source += "@pytest.mark.parametrize('n', range(100))\ndef test_a(n): time.sleep(1)"
    outcomes, output = run(source, "--minutes=0.15")
    assert set(outcomes.values()) <= {"PASSED"}
    assert f" {100 - len(outcomes)} test(s), because the time ran out" in output
