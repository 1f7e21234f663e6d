"""Every block of the manual has either a test or a marker with the reason why it has none."""

from __future__ import annotations

import importlib
from pathlib import Path

import pytest

from tests.jobs.manual.pages import (
    PAGES,
    Block,
    checks,
    find_block,
    parse_blocks,
    read_blocks,
)
from tests.jobs.manual.shown import find_difference
from tests.jobs.manual.terminal import Terminal
from tests.paths import ROOT

pytestmark = pytest.mark.static

BLOCKS = [block for page in PAGES for block in read_blocks(page) if block.language != "toml"]


def checked_blocks(page: str) -> set[Block]:
    """Return the blocks of a page that the tests in this directory declare with `checks`."""
    modules = [
        importlib.import_module(f"{__package__}.{path.stem}")
        for path in Path(__file__).parent.glob("test_*.py")
    ]
    tests = [test for module in modules for name, test in vars(module).items() if "test_" in name]
    declared = [pair for test in tests for pair in getattr(test, "blocks", ())]
    return {find_block(page, excerpt) for name, excerpt in declared if name == page}


@pytest.mark.parametrize("block", BLOCKS, ids=str)
def test_block_is_checked_or_marked(block: Block) -> None:
    checked = block in checked_blocks(block.page)
    if block.skip_reason:
        assert not checked, f"{block} has a test: remove its marker"
        pytest.skip(f"{block}: {block.skip_reason}")
    assert checked, f"{block} needs a test with @checks, or <!-- not tested: REASON --> above it"


@pytest.mark.parametrize("page", PAGES)
def test_every_marker_belongs_to_a_block(page: str) -> None:
    marked = [block for block in read_blocks(page) if block.skip_reason]
    assert len(marked) == (ROOT / page).read_text().count("<!-- not tested")


def test_parser_finds_indented_nested_and_marked_blocks() -> None:
    markdown = (
        "Text\n\n    indented\n\n<!-- not tested: needs\na GPU -->\n```sh\nmarked\n```\n\n"
        "* item\n\n  ~~~python\n  nested\n  ~~~\n"
    )
    blocks = [(block.text, block.skip_reason) for block in parse_blocks("page", markdown)]
    assert blocks == [("indented\n", ""), ("marked\n", "needs a GPU"), ("nested\n", "")]


@pytest.mark.parametrize(
    ("shown", "output", "agrees"),
    [
        (
            "loss 0.25, on\n10,000 samples ... done",
            "loss 0.257, on 10,000 samples;\nall done",
            True,
        ),
        ("epoch 3: loss 0.25", "epoch 2: loss 0.25\nepoch 3: loss 0.25", True),
        ("job 4711 on node7 after 0.57 s", "job 3 on login after 12 s", True),
        ("macro f1 1, loss 0.0000", "macro f1 0.998, loss 3.1e-05", True),
        ("loss 0.25", "error 0.25", False),
        ("loss 0.25", "loss 0.27", False),
        ("loss 5.3e-05", "loss 5.3e-04", False),
        ("r2 0.9966", "r2 0.97", False),
        ("accuracy 97.00 %", "accuracy 95.50 %", False),
        ("151,225 parameters", "151,226 parameters", False),
        ("225 parameters", "151,225 parameters", False),
        ("40 steps", "140 steps", False),
        ("step 40", "step 400", False),
        ("first ... second", "second, first", False),
    ],
)
def test_shown_counts_are_exact_and_results_are_close(shown, output, agrees) -> None:
    assert (not find_difference(shown, output)) == agrees


def test_declared_block_must_be_used(terminal: Terminal) -> None:
    @checks("README.md", block="mpidl export")
    def test(terminal: Terminal, block: Block) -> None:
        pass

    with pytest.raises(AssertionError, match="not checked"):
        test(terminal=terminal)


def test_failing_command_fails_its_block(terminal: Terminal) -> None:
    with pytest.raises(AssertionError):
        terminal.run("false | cat\ntrue")
