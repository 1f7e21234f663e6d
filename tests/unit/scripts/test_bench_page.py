"""What benchmarks print gets into the manual, unless the machine is busy."""

from __future__ import annotations

import re
import sys
from types import ModuleType

import pytest

from mpidl.report.table import markdown_table
from tests.paths import ROOT

pytestmark = pytest.mark.ci

BENCH = ROOT / "scripts" / "bench"
PAGE = """before
<!-- begin bench loader -->
old
<!-- end bench -->
between
<!-- begin bench bubble -->
<!-- end bench -->
behind
"""


def load(name: str, monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    monkeypatch.syspath_prepend(str(BENCH))
    monkeypatch.delitem(sys.modules, name, raising=False)
    return __import__(name)


def test_new_tables_replace_the_old_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    page = load("page", monkeypatch)
    printed = f"reading\n{markdown_table([{'MB/s': 1234.5}])}\n"
    first = page.update(PAGE, {"loader": printed}, "2 cores")
    again = page.update(first, {"loader": markdown_table([{"MB/s": 2.0}])}, "4 cores")
    assert "| MB/s |\n| --- |\n| 1,234 |\n\n2 cores." in first and "old" not in first
    assert "1,234" not in again and "| 2 |\n\n4 cores." in again and "reading" not in first
    assert page.update(again, {}, "") == again
    assert again.startswith("before") and again.endswith("between" + PAGE.split("between")[1])


def test_tables_of_equal_columns_are_one(monkeypatch: pytest.MonkeyPatch) -> None:
    page = load("page", monkeypatch)
    runs = [markdown_table([{"model": name, "ms": 1}]) for name in ("mlp", "resnet18")]
    found = page.find_table("train-step", "\n".join(runs))
    assert found == "| model | ms |\n| --- | --- |\n| mlp | 1 |\n| resnet18 | 1 |"


def test_benchmarks_without_a_place_or_a_table_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    page = load("page", monkeypatch)
    with pytest.raises(ValueError, match="other"):
        page.update(PAGE, {"other": "| a |"}, "")
    with pytest.raises(ValueError, match=r"loader.*table"):
        page.update(PAGE, {"loader": "Killed"}, "")


def test_every_benchmark_has_a_place_in_the_manual(monkeypatch: pytest.MonkeyPatch) -> None:
    page = load("page", monkeypatch)
    script = (BENCH / "run.sh").read_text()
    names = re.findall(r"^ *bench ([a-z][\w-]+) \d+ ", script, re.MULTILINE)
    places = [match[2] for path in page.PAGES for match in page.PLACE.finditer(path.read_text())]
    assert sorted(names) == sorted(places)


def test_busy_cores_are_those_that_this_process_may_use(monkeypatch: pytest.MonkeyPatch) -> None:
    busy = load("busy", monkeypatch)
    stat = "cpu 9 9 9 9 9 9 9 9 0 0\ncpu0 1 2 4 900 800 8 16 32 64 0\ncpu1 5 0 0 7 0 0 0 0 0 0\n"
    assert busy.used_ticks(stat, [0]) == 63  # without waiting (idle, iowait) and guests
    assert busy.used_ticks(stat, [0, 1]) == 68


@pytest.mark.parametrize(("load_", "status"), [(0.05, 0), (1.5, 3)])
def test_a_busy_machine_is_told_by_the_status(
    load_: float, status: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    busy = load("busy", monkeypatch)
    monkeypatch.setattr(busy, "measure_load", lambda seconds: load_)
    monkeypatch.setattr(sys, "argv", ["busy.py"])
    assert busy.main() == status
    assert f"{load_:.2f}" in capsys.readouterr().out


def test_the_readme_quotes_single_rows_and_the_worst_loss(monkeypatch):
    monkeypatch.syspath_prepend(str(BENCH.parent))
    speed_table = load("speed_table", monkeypatch)
    rows = "| a | 1,200 |\n|  | 0.456 (0.1 to 0.5) |\n| b | 13.4 |\n| b |  |"
    page = PAGE.replace("old", f"| work | speedup |\n| --- | --- |\n{rows}").partition("between")[0]
    tables = speed_table.read_tables(page)
    assert speed_table.read_cell(tables["loader"], "speedup", r"^a \| 0") == 0.456
    for pattern in "renamed", "^a":
        with pytest.raises(ValueError, match="must have one row"):
            speed_table.read_cell(tables["loader"], "speedup", pattern)
    speed_table.check_worst_loss(tables, 0.4)
    with pytest.raises(ValueError, match="worst loss, in loader"):
        speed_table.check_worst_loss(tables, 0.6)
