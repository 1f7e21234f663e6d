"""Find the blocks of the manual, and bind each block to the test that checks it.

Every block except a TOML one (tests/test_docs.py validates those) needs a test decorated with
`checks` or `shows`, or a comment `<!-- not tested: REASON -->` above it. See test_coverage.py.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import pytest
from markdown_it import MarkdownIt

from tests.paths import ROOT

# Reference pages whose blocks need no files or ranks; tests/test_docs.py checks them
FRAGMENT_PAGES = {
    *("api", "callbacks", "combinations", "commands", "formats", "models", "optimization"),
    *("recipes", "settings", "strategies"),
}
PAGES = [
    "README.md",
    "examples/README.md",
    *sorted(
        str(path.relative_to(ROOT))
        for pattern in ("guide/*.md", "reference/*.md", "reference/security/*.md")
        for path in (ROOT / "docs").glob(pattern)
        if path.parent.name == "guide" or path.stem not in FRAGMENT_PAGES
    ),
]
TABLE_CHAPTER = "docs/guide/table.md"  # later chapters use its files: see the fixture `plants`
MARKER = re.compile(r"<!-- not tested:\s+(\S.*?)\s*-->\s*", re.DOTALL)


@dataclass(frozen=True)
class Block:
    """A fenced or indented block. `skip_reason` is the text of its marker, if it has one."""

    page: str
    line: int
    language: str
    text: str
    skip_reason: str

    def __str__(self) -> str:
        return f"{self.page}:{self.line}"


def parse_blocks(page: str, markdown: str) -> list[Block]:
    """Return the blocks of a Markdown text, including those nested in lists and quotes."""
    blocks, marker = [], None
    for token in MarkdownIt().parse(markdown):
        if token.type in ("fence", "code_block") and token.map:
            reason = " ".join(marker[1].split()) if marker else ""
            blocks.append(Block(page, token.map[0] + 1, token.info.strip(), token.content, reason))
        marker = MARKER.fullmatch(token.content) if token.type == "html_block" else None
    return blocks


@functools.cache
def read_blocks(page: str) -> list[Block]:
    """Return the blocks of a page, given by its path in the project."""
    return parse_blocks(page, (ROOT / page).read_text())


def find_block(page: str, excerpt: str) -> Block:
    """Return the only block of a page that equals `excerpt`, or else that contains it."""
    matches = [block for block in read_blocks(page) if excerpt in block.text]
    matches = [block for block in matches if block.text == excerpt] or matches
    assert len(matches) == 1, f"{page}: {len(matches)} blocks contain {excerpt!r}, expected 1"
    return matches[0]


def checks(page: str, **excerpts: str) -> Callable[[Any], Any]:
    """Declare the blocks that a test checks, as `argument="excerpt that identifies the block"`.

    The test receives each block under its argument name, and fails unless it passes all of them to
    its `terminal` fixture.
    """

    def decorate(test: Any) -> Any:
        @functools.wraps(test)
        def run(**arguments: Any) -> None:
            blocks = {name: find_block(page, excerpt) for name, excerpt in excerpts.items()}
            test(**arguments | blocks)
            unused = set(blocks.values()) - arguments["terminal"].used
            assert not unused, f"declared but not checked: {', '.join(map(str, unused))}"

        declared = [(page, excerpt) for excerpt in excerpts.values()]
        run.__dict__["blocks"] = [*getattr(test, "blocks", ()), *declared]
        # Blocks are looked up when the test runs, so an edited page cannot break collection
        placeholders = pytest.param(*excerpts.values(), id=next(iter(excerpts)))
        return pytest.mark.parametrize(list(excerpts), [placeholders])(run)

    return decorate


def shows(page: str, *excerpts: str, varying: Sequence[str] = ()) -> Callable[[Any], Any]:
    """Declare blocks of output, which the commands of a test's `terminal` must print."""

    def decorate(test: Any) -> Any:
        @functools.wraps(test)
        def run(**arguments: Any) -> None:
            test(**arguments)
            terminal = arguments["terminal"]
            for excerpt in excerpts:
                terminal.assert_shown(find_block(page, excerpt), terminal.transcript, *varying)

        declared = [(page, excerpt) for excerpt in excerpts]
        run.__dict__["blocks"] = [*getattr(test, "blocks", ()), *declared]
        return run

    return decorate
