"""The documents name commands, flags and extras that are there, and lack none."""

from __future__ import annotations

import argparse
import re

import pytest

from mpidl.base.extras import EXTRAS
from mpidl.cli.main import COMMANDS, load_command
from tests.paths import ROOT

pytestmark = [pytest.mark.static, pytest.mark.ci]

PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").glob("**/*.md"))]
TEXTS = {str(page.relative_to(ROOT)): page.read_text() for page in PAGES}
FENCED = re.compile(r"^```.*?^```$", re.MULTILINE | re.DOTALL)  # other tests run these


def named() -> list[str]:
    """Every `mpidl ...` within a text, which may leave arguments out."""
    every = FENCED.sub("", "\n".join(TEXTS.values()))
    code = re.findall(r"`([^`]*)`", every)
    found = (re.search(r"(?<!from )\bmpidl ([a-z].*)", " ".join(text.split())) for text in code)
    return sorted({match[1] for match in found if match})


def test_the_table_has_each_command_once() -> None:
    page = TEXTS["docs/reference/commands.md"]
    rows = re.findall(r"^\| `mpidl ([\w-]+)", page, re.MULTILINE)
    assert sorted(rows) == sorted(COMMANDS)


@pytest.mark.parametrize("text", named())
def test_each_command_in_a_text_exists(text: str) -> None:
    """And has the flags that stand behind it."""
    words = text.split(" -- ")[0].split()
    assert words[0] in COMMANDS
    parser = argparse.ArgumentParser()
    load_command(words[0]).add_arguments(parser)
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction) and len(words) > 1:
            parser = action.choices.get(words[1], parser)
    flags = {word.partition("=")[0] for word in words if word.startswith("--")}
    assert flags <= parser._option_string_actions.keys()


def test_each_extra_is_in_the_table() -> None:
    page = TEXTS["docs/reference/installation.md"]
    assert all(f"| `{extra}` |" in page for extra in EXTRAS.values())


def test_each_page_is_in_the_navigation_and_the_contents() -> None:
    current = [page for page, text in TEXTS.items() if not text.startswith("# Moved\n")]
    pages = {page.removeprefix("docs/") for page in current} - {"README.md"}
    assert pages == set(re.findall(r": (\S+\.md)$", (ROOT / "properdocs.yml").read_text(), re.M))
    listed = {page for page in pages if not re.match("index|design/|reference/api/", page)}
    assert listed <= set(re.findall(r"\]\(([^)#]+)", TEXTS["docs/index.md"]))
