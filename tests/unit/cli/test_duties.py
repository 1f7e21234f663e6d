"""Each command declares its required rights, and the policy page of the manual lists them.

`python -m tests.unit.cli.test_duties` prints the table.
"""

from __future__ import annotations

from collections.abc import Iterator

from mpidl.cli.command import Command, Duty
from mpidl.cli.main import COMMANDS, load_command
from tests.paths import ROOT


def commands() -> Iterator[tuple[str, type[Command]]]:
    """Each command, or each of its actions."""
    for name in sorted(COMMANDS):
        kind = load_command(name)
        actions = {f"{name} {one}": action for one, action in kind.ACTIONS.items()}
        yield from (actions or {name: kind}).items()


def duties() -> dict[str, Duty]:
    """What each owes."""
    return {name: kind.ACCESS for name, kind in commands()}


def test_every_command_has_said_what_it_owes() -> None:
    for name, kind in commands():
        duty, known = kind.ACCESS, kind.keys()
        own = {*(duty.about or ()), *duty.given, *duty.data, duty.absent, duty.model}
        assert {*own, duty.writes} - {""} <= known.keys(), name
        assert "ACCESS" in vars(kind), f"{name}: say in ACCESS what it owes to a site, or NOTHING"


def rights(duty: Duty) -> Iterator[str]:
    """Those that a command needs, in words."""
    if duty.right:
        given = " or ".join(f"a {word}" if word != "out" else "`--out`" for word in duty.given)
        when = f" with {given}" if given else f" without `--{duty.absent}`" if duty.absent else ""
        yield f"`{duty.right}`{when}"
    if duty.model:
        yield "`infer` of the checkpoint"
    if duty.data:
        yield "`read` of the data"


def rows() -> Iterator[str]:
    """The table of docs/reference/security/policy.md."""
    yield "| command | rights | record |"
    yield "| --- | --- | --- |"
    commands = {}
    for name, duty in duties().items():
        asked, record = ", ".join(rights(duty)), "yes" if duty.about is not None else "no"
        if asked or record == "yes":
            commands.setdefault((asked or "-", record), []).append(f"`{name}`")
    for (asked, record), names in commands.items():
        yield f"| {', '.join(names)} | {asked} | {record} |"


def test_the_page_says_the_same() -> None:
    table = "\n".join(rows())
    page = (ROOT / "docs/reference/security/policy.md").read_text()
    assert table in page, "python -m tests.unit.cli.test_duties prints it"


if __name__ == "__main__":
    print("\n".join(rows()))
