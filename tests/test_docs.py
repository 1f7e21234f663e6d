"""The documents agree with the code: their examples run, and what they name exists."""

from __future__ import annotations

import re
import shlex
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import mpidl
from mpidl.cli.main import make_parser
from mpidl.cluster.profile import read_profile
from mpidl.config import build_config
from tests.jobs.manual import pages as manual
from tests.paths import ROOT
from tests.static.source_tree import tracked

pytestmark = pytest.mark.static

PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("tests/*.md")])
PAGES += [ROOT / "examples/README.md", ROOT / "examples/pipeline/README.md"]
# tests/jobs/manual runs the blocks of the README, the guide and most of the reference
OTHER_PAGES = [page for page in PAGES if str(page.relative_to(ROOT)) not in manual.PAGES]
BLOCK = re.compile(r"^```(\w+)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
BENCH_TABLE = re.compile(r"<!-- begin bench (\S+) -->(.*?)<!-- end bench -->", re.DOTALL)
LINK = re.compile(r"\[[^\]]+\]\(([^)#\s]*)(?:#([^)]*))?\)")


def assert_exists(path: Path, anchor: str) -> None:
    """Assert that a file exists, and has the heading of `anchor` unless that is empty."""
    assert path.exists(), path
    if anchor:
        headings = re.findall(r"^#+ (.*)", path.read_text().lower(), re.MULTILINE)
        anchors = {"-".join(re.sub(r"[^\w -]", "", heading).split()) for heading in headings}
        assert anchor in anchors, path


def blocks(language: str, pages: list[Path]) -> list[Any]:
    """Return test parameters: a page and its blocks in a language, which continue one another."""
    found = []
    for page in pages:
        texts = [text for name, text in BLOCK.findall(page.read_text()) if name == language]
        if texts:
            found.append(pytest.param(page, texts, id=str(page.relative_to(ROOT))))
    return found


# The recipes need the libraries of `make setup-peers`, and have their own test.
@pytest.mark.parametrize(
    ("page", "texts"), blocks("python", [page for page in OTHER_PAGES if page.name != "recipes.md"])
)
def test_python_examples_run(
    page: Path, texts: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if any("import torch" in text for text in texts):
        pytest.importorskip("torch")
    monkeypatch.chdir(tmp_path)
    names: dict[str, Any] = {"__name__": "example", "pytest": pytest}  # for tests/README.md
    for text in texts:
        exec(compile(text, str(page), "exec"), names)


@pytest.mark.parametrize(("page", "texts"), blocks("toml", PAGES))
def test_toml_examples_are_valid(
    page: Path, texts: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    notes: list[str] = []
    for text in texts:
        for file, name in re.findall(r'"(\w+\.py):(\w+)"', text):
            with open(file, "a") as stub:
                stub.write(f"class {name}: ...\n")
        tree = tomllib.loads(text)
        if "cluster" in tree:
            read_profile(tree, str(page))
        else:
            build_config({"data": {"train": "data"}} | tree, str(page), note=notes.append)
    assert notes == [], "settings without effect"


def commands(text: str) -> Iterator[list[str]]:
    """The arguments of each `mpidl` in a block of commands."""
    for line in text.replace("\\\n", " ").splitlines():
        words = shlex.split(line, comments=True)
        if "mpidl" in words:
            yield words[words.index("mpidl") + 1 :]


@pytest.mark.parametrize(("page", "texts"), blocks("bash", OTHER_PAGES))
def test_commands_are_understood(page: Path, texts: list[str]) -> None:
    for text in texts:
        for arguments in commands(text):
            make_parser().parse_args(arguments)


@pytest.mark.needs("cluster")
@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_lead_somewhere(page: Path) -> None:
    for target, anchor in LINK.findall(BLOCK.sub("", page.read_text())):
        if "://" not in target and not target.startswith("mailto:"):
            assert_exists(page.parent / (target or page.name), anchor)


def test_pages_that_the_code_names_exist() -> None:
    for path in tracked(".py", ".sh", ".sbatch", ".toml"):
        if not path.is_relative_to(ROOT / "tests"):
            for name, anchor in re.findall(r"(docs/[\w/-]+\.md)(?:#([\w-]+))?", path.read_text()):
                assert_exists(ROOT / name, anchor)


def test_the_manual_names_each_benchmark_with_a_table() -> None:
    text = "\n".join(page.read_text() for page in ROOT.glob("docs/**/*.md"))
    named = " ".join(re.findall(r'`make bench NAMES="?([\w -]+)', text)).split()
    runner = (ROOT / "scripts/bench/run.sh").read_text()
    with_table = set(re.findall(r"^ *bench ([\w-]+) \d", runner, re.MULTILINE))
    extra = set(re.findall(r"^ *extra ([\w-]+) \d", runner, re.MULTILINE))
    assert set(named) - extra == with_table


def test_each_benchmark_file_is_used() -> None:
    """By the Makefile, or by a file that is itself used, such as run.sh."""
    folder = ROOT / "scripts/bench"
    unused = {path for path in tracked(".py", ".sh", ".c") if path.is_relative_to(folder)}
    users = [ROOT / "Makefile"]
    for user in users:
        text = user.read_text()
        imports = " ".join(re.findall(r"(?m)^ *(?:from|import) (?!mpidl).*|import_module.*", text))
        names = {*re.findall(r"\w+\.(?:py|sh|c)\b", text), "__init__.py"}
        names |= {f"{word}.py" for word in re.findall(r"\w+", imports)}
        users.extend(path for path in unused if path.name in names)
        unused.difference_update(users)
    assert unused == set()


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_files_that_are_named_exist(page: Path) -> None:
    """Paths in backquotes that begin with a folder of the project."""
    named = re.findall(r"`((?:mpidl|kernels|scripts|tests|docs)/[\w./*-]+)`", page.read_text())
    for name in (name for name in named if "NAME" not in name):
        assert list(ROOT.glob(name.rstrip("/"))), name


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_examples_have_a_language(page: Path) -> None:
    """So that a test can run them."""
    fences = re.findall(r"^```(\w*)$", page.read_text(), re.MULTILINE)
    assert all(fences[0::2]) and not any(fences[1::2])


def test_the_package_lists_its_core() -> None:
    row = re.compile(r"^ +(\S+/\S*)  +(.+)$", re.MULTILINE)
    tree = row.findall(mpidl.__doc__)
    assert tree
    assert all((ROOT / "mpidl" / path).exists() for path, _ in tree)


@pytest.mark.parametrize("page", sorted(ROOT.glob("docs/evidence/*.md")), ids=lambda p: p.name)
def test_evidence_pages_have_all_their_tables(page: Path) -> None:
    text = page.read_text()
    tables = BENCH_TABLE.findall(text)
    assert [name for name, table in tables if "|" not in table] == []
