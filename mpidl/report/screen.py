"""The live screen of a run, for terminals of any width. Needs rich."""

from __future__ import annotations

import select
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from mpidl.extras import load_extra
from mpidl.observe.metrics import name_split
from mpidl.report.facts import pass_seconds
from mpidl.report.status import RunStatus, Watcher, part_of
from mpidl.task import format_metric

BLOCKS = "▁▂▃▄▅▆▇█"
COLORS = {"running": "green", "finished": "green", "stopped": "yellow"}
GONE = "\0"  # in place of a key: the terminal is closed
EVERY = 1.0  # seconds between looks
OTHERS = 9  # lines besides those of ranks
WIDE = 64  # columns from which on nodes and memory are shown


def draw(status: RunStatus, width: int, height: int) -> Any:
    """What the screen shows.

    Args:
        width: Columns of the terminal.
        height: Lines of the terminal.
    """
    group = load_extra("rich.console", "a live screen").Group
    text = load_extra("rich.text", "a live screen").Text
    head = text(no_wrap=True, overflow="ellipsis")
    head.append(status.folder.name, style="bold")
    head.append(f"  {status.state}", style=COLORS.get(status.state, "red"))
    head.append(f"  {_clock(status.seconds)}")
    lines = [text(line, no_wrap=True, overflow="ellipsis") for line in _lines(status, width)]
    return group(head, *lines, _ranks(status, width, max(1, height - OTHERS)))


def _lines(status: RunStatus, width: int) -> Iterator[str]:
    """Progress, loss, tests and speed, each in a line."""
    share = min(1.0, status.seen / status.total) if status.total else 0.0
    room = max(8, min(40, width - 30))
    bar = "█" * round(share * room) + "░" * (room - round(share * room))
    left = f", {_clock(status.left)} left" if status.left and status.state == "running" else ""
    yield f"{bar} {100 * share:.0f} %{left}" if status.total else f"{status.seen:,} samples"
    yield f"step {status.step:,}" + (f"  {status.speed:,.0f} samples/s" if status.speed else "")
    losses = [one["loss"] for one in status.steps if type(one.get("loss")) is float]
    if losses:
        yield f"loss {losses[-1]:.4g}  {spark(losses, min(60, width - 18))}"
    if status.tests:
        known = {"kind", "step", "epoch", "samples", "seconds", "seen", "sent_bytes", "epsilon"}
        newest = status.tests[-1].items()
        values = [(k, v) for k, v in newest if k not in known and type(v) in (int, float)]
        shown = ", ".join(f"{k.replace('_', ' ')} {format_metric(k, v)}" for k, v in values)
        yield f"{name_split(status.tests[-1:])} {shown}"
    yield ""


def spark(values: Sequence[float], width: int) -> str:
    """Values as blocks of eight heights; what is not finite is a gap."""
    size = max(1, -(-len(values) // max(width, 1)))
    found = [values[at : at + size] for at in range(0, len(values), size)]
    means = [sum(part) / len(part) for part in found]
    finite = [mean for mean in means if abs(mean) < 1e300]
    if not finite:
        return ""
    low, high = min(finite), max(finite)
    unit = 7 / ((high - low) or 1)
    return "".join(
        BLOCKS[round((mean - low) * unit)] if abs(mean) < 1e300 else " " for mean in means
    )


def _ranks(status: RunStatus, width: int, room: int) -> Any:
    """The ranks that compute longest, as many as there is room for."""
    table = load_extra("rich.table", "a live screen").Table(box=None, pad_edge=False)
    wide = width >= WIDE
    names = ["rank", "step", "does", "computes", "memory", "node"]
    names = names[: 6 if wide else 4 if width >= 32 else 3]
    for name in names:
        left = name in ("does", "node")
        table.add_column(name, justify="left" if left else "right", no_wrap=True, style="")
    chosen = status.slow_ranks()[:room]
    times = sorted(pass_seconds(rank.totals) for rank in status.ranks)
    middle = times[len(times) // 2] if times else 0.0
    for rank in sorted(chosen, key=lambda one: one.rank):
        time_ = pass_seconds(rank.totals)
        slow = len(status.ranks) > 1 and middle > 5 and time_ > 1.2 * middle
        cells = [str(rank.rank), f"{rank.last.step:,}", part_of(rank), _clock(time_)]
        cells += [f"{rank.memory / 2**30:.2f} GiB", rank.node]
        table.add_row(*cells[: len(names)], style="red" if slow else "")
    return table


def _clock(seconds: float) -> str:
    """Hours, minutes and seconds: 1:02:03."""
    minutes, rest = divmod(int(max(seconds, 0)), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}"


def show(watcher: Watcher, *, once: bool = False) -> RunStatus:
    """Show a run until it ends, or until somebody types q.

    Args:
        once: Print how it stands, and no more; also where the output is no terminal.

    Returns:
        What was seen last.
    """
    console = load_extra("rich.console", "a live screen").Console()
    if once or not console.is_terminal:
        status = watcher.look(once=True)
        console.print(draw(status, console.width, 1000))
        return status
    live = load_extra("rich.live", "a live screen").Live
    with _keys() as pressed, live(console=console, screen=True, auto_refresh=False) as screen:
        while True:
            status = watcher.look()
            screen.update(draw(status, console.width, console.height), refresh=True)
            key = pressed(EVERY)
            if key == GONE:  # nobody sees it, and each look at the keys returns at once
                sys.exit(1)
            if key in ("q", "\x1b"):
                break
    console.print(draw(status, console.width, console.height))
    return status


@contextmanager
def _keys() -> Iterator[Callable[[float], str]]:
    """Gives what waits some seconds for a key; "" if none comes."""
    if not sys.stdin.isatty():
        yield _sleep
        return
    import termios
    import tty

    before = termios.tcgetattr(sys.stdin)

    def wait(seconds: float) -> str:
        ready, _, _ = select.select([sys.stdin], [], [], seconds)
        if not ready:
            return ""
        try:
            return sys.stdin.read(1) or GONE
        except OSError:
            return GONE

    tty.setcbreak(sys.stdin)
    try:
        yield wait
    finally:
        with suppress(termios.error):
            termios.tcsetattr(sys.stdin, termios.TCSADRAIN, before)


def _sleep(seconds: float) -> str:
    """Where nobody can type."""
    time.sleep(seconds)
    return ""
