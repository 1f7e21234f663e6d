"""The guide can be read in the order of its index: no chapter needs one that readers may skip.

The tests of the later chapters run in an empty folder, or in the one that `plants` prepares.
"""

import importlib
import inspect
import re
from pathlib import Path

import pytest

from tests.jobs.manual.pages import TABLE_CHAPTER
from tests.paths import ROOT

pytestmark = pytest.mark.static

INDEX = (ROOT / "docs/index.md").read_text()
CHAPTERS = {
    int(number): f"docs/{page}" for number, page in re.findall(r"(?m)^(\d+)\. .*?\((.*?)\)", INDEX)
}
FIRST_ROUTE, LAST_ROUTE = map(int, re.findall(r"one of chapters (\d+) to (\d+)", INDEX)[0])
COMMON = [page for number, page in CHAPTERS.items() if number < FIRST_ROUTE]
ROUTES = [page for number, page in CHAPTERS.items() if FIRST_ROUTE <= number <= LAST_ROUTE]
LATER = [page for number, page in CHAPTERS.items() if number > LAST_ROUTE]


def test_chapters_have_the_numbers_of_the_index():
    assert {ROOT / page for page in CHAPTERS.values()} == set(ROOT.glob("docs/guide/*.md"))
    navigation = (ROOT / "properdocs.yml").read_text()
    for number, page in CHAPTERS.items():
        text = (ROOT / page).read_text()
        title = text.partition("\n")[0].removeprefix("# ")
        assert title.startswith(f"{number}. ")
        assert f'"{title}": {page.removeprefix("docs/")}' in navigation
        for cited, target in re.findall(r"\[[Cc]hapter\s(\d+)\]\(([\w.-]+)", text):
            assert CHAPTERS[int(cited)] == f"docs/guide/{target}", page


@pytest.mark.parametrize("page", LATER)
def test_a_later_chapter_takes_no_files_from_a_route(page):
    cited = re.findall(r"[Cc]hapter\s(\d+)", (ROOT / page).read_text())
    assert {CHAPTERS[int(number)] for number in cited}.isdisjoint(ROUTES)


def test_the_tests_of_later_chapters_run_no_block_of_a_route():
    assert TABLE_CHAPTER in COMMON
    tested = set()
    for path in Path(__file__).parent.glob("test_*.py"):
        module = importlib.import_module(f"{__package__}.{path.stem}")
        for name, test in inspect.getmembers(module, inspect.isfunction):
            pages = {page for page, _ in getattr(test, "blocks", ())}
            assert pages.isdisjoint(LATER) or pages.isdisjoint(ROUTES), name
            tested |= pages
    assert tested.issuperset(LATER)
