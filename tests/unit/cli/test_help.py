"""`-h` fits on one screen, and `--help` has everything."""

from __future__ import annotations

import pytest

from mpidl.cli.main import COMMANDS, GROUPS, load_command, main
from tests.interface.commands import parser_of

pytestmark = pytest.mark.ci


def shown(capsys: pytest.CaptureFixture[str], *words: str) -> str:
    with pytest.raises(SystemExit) as caught:
        main(words)
    assert caught.value.code == 0
    return capsys.readouterr().out


def assert_fits(text: str) -> None:
    assert len(text.splitlines()) < 24 and max(map(len, text.splitlines())) <= 80, text


@pytest.mark.parametrize("command", COMMANDS)
def test_short_help_fits_on_one_screen(command, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "200")
    actions = load_command(command).ACTIONS
    for action in actions:
        assert_fits(shown(capsys, command, action, "-h"))
    short, complete = shown(capsys, command, "-h"), shown(capsys, command, "--help")
    assert_fits(short)
    assert f"mpidl {command} --help" in short and "examples:" in short
    assert all(f"\n  {action} " in short for action in actions)
    for argument in parser_of([command])._actions:
        for option in argument.option_strings[:1]:
            assert option in complete or argument.help == "==SUPPRESS=="
            assert f"\n  {option} " in short or not argument.required


def test_the_options_of_the_examples_come_first(capsys):
    assert "\n  --label " in shown(capsys, "shard", "-h")  # declared after 14 other options


def test_the_commands_are_grouped(capsys):
    short, complete = shown(capsys, "-h"), shown(capsys, "--help")
    assert_fits(short)
    assert set(COMMANDS) <= set(short.split())
    assert sum(map(len, GROUPS.values())) == len(COMMANDS)
    headings = [line[:-1] for line in complete.splitlines() if line.endswith(":")]
    assert headings[: len(GROUPS)] == list(GROUPS) and "train" in GROUPS[headings[0]]
    assert all(f"\n  {name} " in complete for name in COMMANDS)
