"""A command is a section: its fields are the options, with their limits, defaults and help."""

from __future__ import annotations

import argparse
import re
from pathlib import Path
from typing import Annotated, Any, Literal

import pytest

from mpidl.cli.arguments import whole
from mpidl.cli.command import Command, Flag, JsonObject, OptionGroup, Positional
from mpidl.errors import ConfigError
from mpidl.options import Positive
from tests.support.raising import raises


class Where(OptionGroup, frozen=True):
    """Where something lies.

    Attributes:
        near: A place.
        far: Another place.
    """

    AT_MOST_ONE = ("near", "far")

    near: Path | None = None
    far: Path | None = None


class Sample(Command, frozen=True):
    """Draw samples.

    Attributes:
        files: HDF5 files.
        out: A folder, 100 % new.
        count: Number of samples.
        words: A word.
        fold: Fold them.
        kind: Kind of the samples.
        ranks: Number of ranks.
    """

    files: Annotated[tuple[Path, ...], Positional(metavar="FILE")]
    out: Path
    count: Positive = 4
    words: Annotated[tuple[str, ...], Flag("--read", metavar="WORD")] = ()
    fold: bool = True
    kind: Literal["a", "b"] | None = None
    ranks: Annotated[int, Flag(read=whole(1, 9))] = 1
    where: Where = Where()

    def run(self) -> JsonObject:
        """Give back what was given."""
        return {"count": self.count}


class Several(Command, frozen=True):
    """What has actions."""

    ACTIONS = {"sample": Sample}  # noqa: RUF012


def parse(text: str, kind: type[Command] = Sample) -> Any:
    parser = argparse.ArgumentParser()
    kind.add_arguments(parser)
    given = parser.parse_args(text.split())
    return given.command_class.take(vars(given))


@pytest.mark.ci
def test_fields_are_options() -> None:
    found = parse("a b --out c --read x --read y --no-fold --kind b --ranks 3 --near d --json")
    assert found.files == (Path("a"), Path("b")) and found.out == Path("c") and found.json
    assert found.words == ("x", "y") and not found.fold and found.kind == "b" and found.ranks == 3
    assert found.where == Where(near=Path("d")) and found.run() == {"count": 4}
    assert parse("a --out c") == Sample(files=(Path("a"),), out=Path("c"))


@pytest.mark.parametrize(
    ("more", "message"),
    [
        ("--ranks 10", "--ranks: '10'.* 1 .* 9"),
        ("--near a --far b", "--far.*--near"),
        ("--kind c", "--kind.*'c'"),
        ("--count x", "--count.*'x'"),
    ],
)
def test_what_cannot_be_read_ends_with_status_2(
    more: str, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as caught:
        parse(f"a --out b {more}")
    assert caught.value.code == 2 and re.search(message, capsys.readouterr().err.splitlines()[-1])


def test_values_beyond_their_limits_are_named() -> None:
    with raises(ConfigError, match="0.* 1", option="--count", setting=""):
        parse("a --out b --count 0")


@pytest.mark.ci
def test_json_may_stand_behind_an_action() -> None:
    for text in ("--json sample a --out b", "sample a --out b --json"):
        assert parse(text, Several).json
    assert not parse("sample a --out b", Several).json


@pytest.mark.ci
def test_the_help_is_what_the_docstring_says(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        parse("--help")
    shown = " ".join(capsys.readouterr().out.split())
    assert "FILE HDF5 files" in shown
    assert "--out OUT a folder, 100 % new" in shown
    assert "--count COUNT number of samples (default: 4)" in shown
    assert "--no-fold do not fold them" in shown
    with pytest.raises(SystemExit):
        parse("--help", Several)
    shown = " ".join(capsys.readouterr().out.split())
    assert "sample draw samples" in shown
