"""Every block of the manual has either a test or a marker with the reason why it has none."""

from __future__ import annotations

import importlib
import re
from pathlib import Path

import pytest

from tests.jobs.manual.pages import (
    PAGES,
    Block,
    checks,
    find_block,
    output_pattern,
    parse_blocks,
    read_blocks,
)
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


def test_shown_output_may_differ_only_in_numbers_and_line_breaks() -> None:
    pattern = output_pattern("epoch 3/3: loss 0.25, on\n10,000 samples ... done")
    assert re.search(pattern, "epoch 1/12: loss 1e-05, on 64 samples;\nall done")
    assert not re.search(pattern, "epoch 1/12: error 0.25, on 64 samples; done")


def test_declared_block_must_be_used(terminal: Terminal) -> None:
    @checks("README.md", block="mpidl export")
    def test(terminal: Terminal, block: Block) -> None:
        pass

    with pytest.raises(AssertionError, match="not checked"):
        test(terminal=terminal)


def test_failing_command_fails_its_block(terminal: Terminal) -> None:
    with pytest.raises(AssertionError):
        terminal.run("false | cat\ntrue")
