"""The programs of earlier releases give the results of these releases, up to rounding."""

import pytest

from tests.jobs.helpers import require
from tests.promise.programs import HERE, PROGRAMS, RANKS, SCRIPTS, apply_corrections, read_results
from tests.promise.rounding import approximately

RESULTS = read_results()
apply_corrections(RESULTS, (HERE / "corrections.toml").read_text())
PACKAGES = {"torch": "torch", "state": "torch", "transformers": "transformers"}  # by name prefix


def needed_package(name):
    return PACKAGES.get(name.split("_")[0])


@pytest.mark.core
def test_the_programs_are_those_that_were_recorded():
    assert {name for results in RESULTS.values() for name in results} == set(PROGRAMS)


@pytest.mark.core("subclass_step")
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_gives_the_results_of_its_releases(name, run_on_ranks, tmp_path, monkeypatch):
    if package := needed_package(name):
        require(package)
    monkeypatch.chdir(tmp_path)
    job = run_on_ranks(RANKS, str(SCRIPTS / f"{name}.py"), XDG_CONFIG_HOME=f"{tmp_path}/config")
    for release, results in RESULTS.items():
        if name in results:
            assert job.result == approximately(results[name], 2e-4), release


@pytest.mark.core
def test_a_correction_needs_a_reason():
    results = {"r": {"p": {"k": 1}}}
    text = 'correction = [{release = "r", program = "p", key = "k", value = 2, reason = "%s"}]'
    with pytest.raises(AssertionError):
        apply_corrections(results, text % "")
    apply_corrections(results, text % "It counted the header.")
    assert results == {"r": {"p": {"k": 2}}}
