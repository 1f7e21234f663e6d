"""Each part is within its budget, and the parts lose no test."""

import random
import subprocess
from dataclasses import replace

import pytest

from tests.suite import costs, plan
from tests.suite.__main__ import make_batches, take_slice
from tests.suite.costs import SHARDS, Row


@pytest.fixture(scope="module")
def table():
    return costs.read_table()


def test_the_table_is_consistent(table):
    assert len({(row.test, row.section) for row in table}) == len(table)
    assert {row.section for row in table} == plan.SECTIONS.keys()
    assert {row.tier for row in table} == {"core", "ci", "fixed", "full", "all"}
    assert all((row.shard != "-") == row.is_slow for row in table)


@pytest.mark.parametrize("part", ["core", "fixed"])
def test_a_part_is_within_its_budget(table, part):
    seconds = plan.estimate_seconds(set(plan.select(part, table)) & set(table))
    assert seconds <= plan.BUDGETS[part], "see 'Budgets' in tests/README.md"


def test_the_next_ten_runs_are_within_budget_and_run_every_function(table):
    functions = {row.function for row in table if not row.is_slow}
    for counter in range(plan.read_counter(), plan.read_counter() + SHARDS):
        rows = plan.select_shard(table, counter)
        assert plan.estimate_seconds(rows) <= plan.BUDGETS["shard"], f"shard {counter % SHARDS}"
        functions |= {row.function for row in rows}
    assert functions == {row.function for row in table}


def test_ci_opens_all_stored_files_and_compares_the_interface(table):
    kept = "tests/promise/test_releases.py::test_every_file_opens", "tests/interface/"
    rows = [row for row in table if row.test.startswith(kept)]
    assert rows and not any(row.is_slow for row in rows)


def test_the_rotation_reaches_every_case():
    rows = [Row(f"a.py::test[{case}]", "unit", "full", "3") for case in "abc"]
    runs = {counter: plan.select_shard(rows, counter) for counter in range(7, 37)}
    assert {counter: run for counter, run in runs.items() if run} == {
        13: [rows[1]],
        23: [rows[2]],
        33: [rows[0]],
    }


def test_batches_divide_a_selection():
    rng = random.Random(0)
    sections = rng.choices(["unit", "jobs", "slurm"], k=300)
    rows = [
        Row(f"{index}.py::test", section, "ci", seconds=rng.choice([0, 0.1, 5, 400]))
        for index, section in enumerate(sections)
    ]
    batches = make_batches(rows)
    assert sorted(row for batch in batches for row in batch) == sorted(rows)
    assert all(len({row.section for row in batch}) == 1 for batch in batches)
    assert [batch[0].section for batch in batches].count("slurm") == 1
    assert sorted(row for number in "123" for row in take_slice(rows, f"{number}/3")) == sorted(
        rows
    )


def test_a_test_without_a_row_runs(table, monkeypatch):
    name = "tests/unit/test_new.py::test_new"
    monkeypatch.setattr(plan, "find_functions", lambda: {name: ""})
    monkeypatch.delenv("CI", raising=False)
    for part in ("core", "fixed"):
        assert name in {row.test for row in plan.select(part, table)}


def test_each_package_selects_slow_tests(table):
    rows = {row.file: row for row in table if row.is_slow}.values()
    for path in (plan.ROOT / "mpidl").iterdir():
        assert plan.select_changed(rows, [f"mpidl/{path.stem}/module.py"], set()), path.name


def test_a_change_selects_edited_tests_and_then_the_cheapest_of_each_package(monkeypatch):
    def slow(name, seconds):
        return Row(f"tests/unit/{name}", "unit", "full", "0", seconds=seconds)

    data = [slow(f"data/test_a.py::test[{seconds}]", seconds) for seconds in (30, 1, 2, 3, 4)]
    cli, edited = slow("cli/test_a.py::test", 10), slow("nn/test_a.py::test_edited", 20)
    rows = [*data, cli, edited, slow("nn/test_a.py::test_other", 1)]
    monkeypatch.setitem(plan.BUDGETS, "changed", 35 + plan.SECTIONS["unit"][1])
    paths = ["mpidl/data/reader.py", "mpidl/cli/main.py"]
    assert plan.select_changed(rows, paths, {edited.function}) == [edited, cli, *data[1:3]]
    assert plan.select_changed(rows, ["LICENSE"], set()) == []


def test_the_change_begins_at_the_counter_or_at_the_merge_base(tmp_path, monkeypatch):
    def commit(name, text):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
        command = (
            "git init -qb main; git add -A; git -c user.name=a -c user.email=a@b.c commit -qm a"
        )
        subprocess.run(command, shell=True, cwd=tmp_path, check=True)

    monkeypatch.delenv("GITHUB_BASE_REF", raising=False)
    monkeypatch.setattr(plan, "ROOT", tmp_path)
    monkeypatch.setattr(costs, "ROOT", tmp_path)
    source = "def test_a():\n    pass\n\n\ndef test_b():\n    pass\n"
    commit(plan.COUNTER, "0")
    with pytest.raises(SystemExit, match="history"):
        plan.find_change()
    commit("tests/test_x.py", source)
    commit(plan.COUNTER, "1")
    commit("mpidl/step.py", "")
    commit("tests/test_x.py", source + "    assert True\n")
    paths = [plan.COUNTER, "mpidl/step.py", "tests/test_x.py"]
    assert plan.find_change() == (paths, {"tests/test_x.py::test_b"})
    plan.git("branch", "request")
    commit("mpidl/later.py", "")
    plan.git("switch", "request")
    commit("mpidl/new.py", "")
    assert plan.find_change() == (["mpidl/new.py"], set())


def test_an_update_scales_the_costs_and_moves_no_known_test():
    reference = Row(f"{costs.REFERENCE}test_a.py::test", "unit", "ci", seconds=4.0)
    idle = Row("a.py::idle", "unit", "full", "0", seconds=9.0)
    skipped = Row("a.py::skipped", "unit", "full", "1", seconds=7.0)
    matrix = Row("a.py::matrix", "unit", "full", "2", 3, 30.0, "guessed")
    gone = replace(matrix, test="a.py::matrix[gone]")
    optional = Row("needs_a_library.py::test", "unit", "core")
    rows = [reference, idle, skipped, matrix, gone, optional]
    ran = {(row.test, "unit") for row in rows if row is not idle}
    seconds = {reference.test: 2, skipped.test: 0, "a.py::quick": 0.25, "a.py::slow": 3}
    seconds |= {"a.py::matrix[a]": 0.01, "a.py::matrix[b]": 0.01, "a.py::matrix[c]": 5}
    cases = {
        (test, "unit"): {"seconds": value, "skipped": test == skipped.test, "generated": False}
        for test, value in seconds.items()
    }
    assert set(costs.update(rows, ran, cases)) == {
        *(reference, idle, skipped, optional),
        Row("a.py::matrix", "unit", "full", "2", 2, 0.04),
        Row("a.py::matrix[c]", "unit", "full", "2", 1, 10),
        Row("a.py::quick", "unit", "ci", "-", 1, 0.5),
        Row("a.py::slow", "unit", "full", "3", 1, 6),
    }
