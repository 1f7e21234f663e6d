"""How a run stands now, from small files in its folder: any node that sees them can ask."""

from __future__ import annotations

import json
import select
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from mpidl.config.inputs import WRITER
from mpidl.data.schema.manifest import load_manifest
from mpidl.errors import MpidlError
from mpidl.extras import load_extra
from mpidl.fault import flight
from mpidl.fault.flight import Flight
from mpidl.observe.metrics import name_split
from mpidl.report.facts import (
    PARTS,
    Record,
    is_plain_number,
    newest_speed,
    overall_speed,
    pass_seconds,
    read_run_settings,
    worst_end,
)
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


SILENT = "no sign of life"
TAIL = 256 << 10  # bytes of metrics.jsonl that are read


@dataclass(frozen=True)
class RunStatus:
    """A run at a moment.

    Attributes:
        folder: Its output folder.
        state: "running", `SILENT` (no rank has written anything for long) or how it ended.
        seconds: Since the job has begun.
        ranks: What is known of each, in order.
        steps: The newest records of steps, in order.
        tests: The newest evaluations.
        speed: Samples a second while it takes steps; 0: not known.
        overall: Samples a second with evaluations and checkpoints; 0: not known.
        seen: Samples so far.
        total: Samples at the end of the run; 0: not known.
    """

    folder: Path
    state: str
    seconds: float
    ranks: Sequence[Flight]
    steps: Sequence[Record]
    tests: Sequence[Record]
    speed: float
    overall: float
    seen: int
    total: int

    @property
    def step(self) -> int:
        """The newest one that any rank has begun or written."""
        begun = max((rank.last.step for rank in self.ranks), default=0)
        return max(begun, self.steps[-1]["step"] if self.steps else 0)

    @property
    def left(self) -> float:
        """Seconds until the end; 0: not known."""
        return (self.total - self.seen) / self.overall if self.overall and self.total else 0.0

    def slow_ranks(self) -> list[Flight]:
        """All ranks, those first that compute longest."""
        return sorted(self.ranks, key=lambda rank: -pass_seconds(rank.totals))


def part_of(rank: Flight) -> str:
    """What a rank does now, in a word."""
    return rank.end or PARTS.get(rank.last.phase, rank.last.phase)


class Watcher:
    """Looks at a run again and again.

    Args:
        folder: Its output folder.

    Raises:
        DataError: It is none.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._total = _total_samples(read_run_settings(folder))
        self._jobs = len(flight.jobs(folder))
        self._signs: tuple[Any, ...] = ()
        self._changed = time.monotonic()

    def look(self, *, once: bool = False) -> RunStatus:
        """How it stands now.

        Args:
            once: Wait up to some seconds for a sign of life: nobody looks again to see whether
                there is one.
        """
        jobs = flight.jobs(self.folder)
        if len(jobs) != self._jobs:  # the run goes on, maybe for longer
            self._jobs, self._total = len(jobs), _total_samples(read_run_settings(self.folder))
        if jobs and once:
            ranks, runs = flight.look(jobs[-1])
            state = self._state(ranks) if runs or _ended(ranks) else SILENT
        else:
            ranks = flight.read_all(jobs[-1]) if jobs else []
            state = self._state(ranks)
        records = _read_tail(self.folder / "metrics.jsonl")
        steps = [record for record in records if record["kind"] == "step"]
        tests = [record for record in records if record["kind"] == "evaluation"]
        seen = [int(one["seen"]) for one in steps if is_plain_number(one.get("seen"))]
        return RunStatus(
            folder=self.folder,
            state=state,
            seconds=max((one.seen - one.started for one in ranks), default=0.0),
            ranks=ranks,
            steps=steps,
            tests=tests,
            speed=newest_speed(records),
            overall=overall_speed(records),
            seen=seen[-1] if seen else 0,
            total=self._total,
        )

    def _state(self, ranks: Sequence[Flight]) -> str:
        """Whether anybody gives signs of life: no clocks are compared."""
        if _ended(ranks):
            return worst_end(ranks)
        signs, now = tuple(rank.alive for rank in ranks), time.monotonic()
        if signs != self._signs:
            self._signs, self._changed = signs, now
        nodes = len({rank.node for rank in ranks})
        late = 5 + 3 * flight.delay(len(ranks), nodes)
        return "running" if now - self._changed < late else SILENT


def _ended(ranks: Sequence[Flight]) -> bool:
    return bool(ranks) and all(rank.end for rank in ranks)


def _read_tail(path: Path) -> list[Record]:
    """The newest records; nothing while there are none."""
    try:
        with path.open("rb") as file:
            size = file.seek(0, 2)
            file.seek(max(0, size - TAIL))
            lines = file.read(TAIL).splitlines()
    except OSError:
        return []
    found = []
    for line in lines[size > TAIL :]:
        try:
            record = json.loads(line)
        except (ValueError, RecursionError):  # the last one is just being written
            continue
        if isinstance(record, dict) and type(record.get("step")) is int and "kind" in record:
            found.append(record)
    return found


def _total_samples(settings: Mapping[str, Any]) -> int:
    """What a run will have seen at its end; 0 where its data are not here."""
    epochs, samples = settings.get("train.epochs"), settings.get("data.epoch_samples")
    steps, batch = settings.get("train.max_steps"), settings.get("train.global_batch")
    samples = samples or settings.get(f"{WRITER}.samples")
    if samples is None:
        folders = settings.get("data.train")
        with suppress(MpidlError, OSError):
            each = folders if isinstance(folders, list) else [folders]
            samples = sum(load_manifest(str(one)).samples for one in each)
    totals = [
        one * other
        for one, other in ((samples, epochs), (steps, batch))
        if type(one) is int and type(other) is int and one > 0
    ]
    return min(totals, default=0)
