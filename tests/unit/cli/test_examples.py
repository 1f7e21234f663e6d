"""The examples of the help are command lines that their commands understand."""

from __future__ import annotations

import re
import shlex

import pytest

from mpidl.cli.examples import EXAMPLES
from mpidl.cli.main import COMMANDS, main, parse

pytestmark = pytest.mark.ci


def test_every_command_has_examples() -> None:
    assert EXAMPLES.keys() == COMMANDS.keys()


@pytest.mark.parametrize("command", COMMANDS)
def test_an_example_is_a_command_line(command: str) -> None:
    for text in EXAMPLES[command]:
        plain = re.sub(r'^eval "\$\((.*)\)"$', r"\1", text)
        own = plain.removeprefix("mpirun -n 4 ").removeprefix("mpidl ")
        name, _ = parse(shlex.split(own))
        assert name.split()[0] == command
        assert len(text) <= 92


def test_the_help_ends_with_them(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["runs", "--help"])
    end = "\n".join(("examples:", *(f"  {text}" for text in EXAMPLES["runs"])))
    assert capsys.readouterr().out.rstrip().endswith(end)
