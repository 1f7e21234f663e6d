"""Shell completion of commands, options, files and choices.

eval "$(mpidl --completion bash)"
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from mpidl.cli.command import Command

SHELLS = ("bash", "zsh", "tcsh")


def write_completion(
    commands: Mapping[str, str], load_command: Callable[[str], type[Command]], shell: str
) -> str:
    """Return the completion script for a shell.

    Args:
        commands: Help text of each command, by name.
        shell: One of `SHELLS`.

    Raises:
        PlatformError: shtab is not installed.
    """
    from mpidl.extras import load_extra

    shtab = load_extra("shtab", "completion in shells")
    parser = argparse.ArgumentParser(prog="mpidl")
    chosen = parser.add_subparsers()
    for name, text in commands.items():
        load_command(name).add_arguments(chosen.add_parser(name, help=text.replace("%", "%%")))
    for action in _actions(parser):
        if action.choices is None and action.nargs != 0:
            action.complete = shtab.FILE
    return str(shtab.complete(parser, shell))


def _actions(parser: argparse.ArgumentParser) -> Iterator[Any]:
    """Yield the argparse actions of all commands and subcommands."""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for inner in action.choices.values():
                yield from _actions(inner)
        else:
            yield action
