"""Poll the status of a run and draw it in a terminal, for `mpidl top`.

The status is read from small files in the run directory, so any node with access to them works.
Drawing requires rich.
"""

from __future__ import annotations

import select
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from mpidl.base.extras import load_extra
from mpidl.comm.fault import flight
from mpidl.comm.fault.flight import Flight
from mpidl.config.inputs import WRITER
from mpidl.data.schema.manifest import load_manifest
from mpidl.errors import MpidlError
from mpidl.report.facts import (
    OTHERS,
    PARTS,
    SCRIPT,
    Record,
    has_ended,
    is_plain_number,
    newest_speed,
    overall_speed,
    pass_seconds,
    read_run_settings,
    worst_end,
)
from mpidl.report.metrics import name_split, parse_record
from mpidl.report.progress import write_rate
from mpidl.report.verification import read_verification
from mpidl.task import format_metric

BLOCKS = "▁▂▃▄▅▆▇█"
COLORS = {"running": "green", "finished": "green", "stopped": "yellow"}
GONE = "\0"  # the key of a closed terminal
EVERY = 1.0  # refresh interval in seconds
HEADER_LINES = 9  # screen lines not available to the rank table
WIDE = 64  # minimum terminal width for the memory and node columns


def draw(status: RunStatus, width: int, height: int) -> Any:
    """Return the screen as a rich renderable for a terminal of the given size."""
    group = load_extra("rich.console", "a live screen").Group
    text = load_extra("rich.text", "a live screen").Text
    head = text(no_wrap=True, overflow="ellipsis")
    head.append(status.folder.name, style="bold")
    head.append(f"  {status.state}", style=COLORS.get(status.state, "red"))
    head.append(f"  {_clock(status.seconds)}")
    lines = [text(line, no_wrap=True, overflow="ellipsis") for line in _lines(status, width)]
    rows = max(1, height - HEADER_LINES - bool(status.saved))
    return group(head, *lines, _ranks(status, width, rows))


def _lines(status: RunStatus, width: int) -> Iterator[str]:
    """Yield one line each for progress, throughput, loss and the latest evaluation."""
    share = min(1.0, status.seen / status.total) if status.total else 0.0
    room = max(8, min(40, width - 30))
    bar = "█" * round(share * room) + "░" * (room - round(share * room))
    left = f", {_clock(status.left)} left" if status.left and status.state == "running" else ""
    progress = f"{bar} {100 * share:.0f} %{left}" if status.total else f"{status.seen:,} samples"
    yield status.script or progress
    if status.saved:
        yield status.saved
    speed = f"  {write_rate(status.speed)} samples/s" if status.speed else ""
    rates = [record["lr"] for record in status.steps if is_plain_number(record.get("lr"))]
    yield f"step {status.step:,}{speed}" + (
        f"  lr {rates[-1]:.3g}" if status.script and rates else ""
    )
    losses = [record["loss"] for record in status.steps if type(record.get("loss")) is float]
    if losses:
        yield f"loss {losses[-1]:.4g}  {spark(losses, min(60, width - 18))}"
    if status.tests:
        known = OTHERS - {"loss"}
        newest = status.tests[-1].items()
        values = [(k, v) for k, v in newest if k not in known and type(v) in (int, float)]
        shown = ", ".join(f"{k.replace('_', ' ')} {format_metric(k, v)}" for k, v in values)
        yield f"{name_split(status.tests[-1:])} {shown}"
    yield ""


def spark(values: Sequence[float], width: int) -> str:
    """Return a sparkline of at most `width` characters; non-finite values are blank."""
    size = max(1, -(-len(values) // max(width, 1)))
    bins = [values[offset : offset + size] for offset in range(0, len(values), size)]
    means = [sum(part) / len(part) for part in bins]
    finite = [mean for mean in means if abs(mean) < 1e300]
    if not finite:
        return ""
    low, high = min(finite), max(finite)
    unit = 7 / ((high - low) or 1)
    return "".join(
        BLOCKS[round((mean - low) * unit)] if abs(mean) < 1e300 else " " for mean in means
    )


def _ranks(status: RunStatus, width: int, room: int) -> Any:
    """Return a table of the ranks with the longest compute time, limited to `room` ranks."""
    table = load_extra("rich.table", "a live screen").Table(box=None, pad_edge=False)
    wide = width >= WIDE
    names = ["rank", "step", "phase", "compute", "memory", "node"]
    names[3:3] = ["ms/step"] * bool(status.script)
    names = names[: None if wide else 4 if width >= 32 else 3]
    for name in names:
        left = name in ("phase", "node")
        table.add_column(name, justify="left" if left else "right", no_wrap=True, style="")
    chosen = status.slow_ranks()[:room]
    times = sorted(pass_seconds(rank.totals) for rank in status.ranks)
    middle = times[len(times) // 2] if times else 0.0
    for rank in sorted(chosen, key=lambda record: record.rank):
        time_ = pass_seconds(rank.totals)
        slow = len(status.ranks) > 1 and middle > 5 and time_ > 1.2 * middle
        cells = [str(rank.rank), f"{rank.last.step:,}", part_of(rank), _clock(time_)]
        cells += [f"{rank.memory / 2**30:.2f} GiB", rank.node]
        cells[3:3] = [f"{1e3 * rank.step_seconds:,.1f}"] * bool(status.script)
        table.add_row(*cells[: len(names)], style="red" if slow else "")
    return table


def _clock(seconds: float) -> str:
    """Format a duration as 1:02:03, or as 2:03 if it is under an hour."""
    minutes, rest = divmod(int(max(seconds, 0)), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}"


def show(watcher: Watcher, *, once: bool = False) -> RunStatus:
    """Refresh the screen until the user presses q or Escape, and return the last status.

    Args:
        once: Print the status once and return. Implied if stdout is not a terminal.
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
            if key == GONE:  # without a terminal, the loop would spin
                sys.exit(1)
            if key in ("q", "\x1b"):
                break
    console.print(draw(status, console.width, console.height))
    return status


@contextmanager
def _keys() -> Iterator[Callable[[float], str]]:
    """Yield a function that waits for a key press and returns it, or "" on timeout."""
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
    """Sleep instead of waiting for a key press; used when stdin is not a terminal."""
    time.sleep(seconds)
    return ""


SILENT = "no sign of life"
TAIL = 256 << 10  # bytes read from the end of metrics.jsonl


@dataclass(frozen=True)
class RunStatus:
    """A snapshot of a run's progress.

    Attributes:
        folder: The run directory.
        state: "running", `SILENT` (no recent heartbeat from any rank), or the job's end state.
        seconds: Time since the job started.
        ranks: The flight record of each rank, in order.
        steps: The latest step records, in order.
        tests: The latest evaluation records.
        speed: Training throughput in samples/s, or 0 if unknown.
        overall: Throughput including evaluations and checkpoints, or 0 if unknown.
        seen: Number of samples processed so far.
        total: Number of samples in the whole run, or 0 if unknown.
        script: The name of an observed script and its number of restarts; empty for other runs.
        saved: The line on the latest file of a script with one of mpidl's optimizers, if any.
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
    script: str = ""
    saved: str = ""

    @property
    def step(self) -> int:
        """Return the highest step that any rank has started or logged."""
        begun = max((rank.last.step for rank in self.ranks), default=0)
        return max(begun, self.steps[-1]["step"] if self.steps else 0)

    @property
    def left(self) -> float:
        """Return the estimated remaining seconds, or 0 if unknown."""
        return (self.total - self.seen) / self.overall if self.overall and self.total else 0.0

    def slow_ranks(self) -> list[Flight]:
        """Return all ranks, sorted by descending compute time."""
        return sorted(self.ranks, key=lambda rank: -pass_seconds(rank.totals))


def part_of(rank: Flight) -> str:
    """Return what a rank is doing, such as "backward", or how it ended."""
    return rank.end or PARTS.get(rank.last.phase, rank.last.phase)


class Watcher:
    """Polls the status of the run in `folder`.

    Raises:
        DataError: The directory is not a run directory.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._read_settings(flight.jobs(folder))
        self._heartbeats: tuple[Any, ...] = ()
        self._changed = time.monotonic()

    def _read_settings(self, jobs: Sequence[Path]) -> None:
        settings = read_run_settings(self.folder)
        self._jobs, self._total = jobs, _total_samples(settings)
        self._script, count = str(settings.get(SCRIPT, "")), settings.get("script.jobs")
        if type(count) is int and count > 1:
            self._script += f", restart {count - 1}"

    def look(self, *, once: bool = False) -> RunStatus:
        """Return the current status.

        Args:
            once: Set if this is the only call. It then waits a few seconds for a heartbeat, to find
                out whether the job is running.
        """
        jobs = flight.jobs(self.folder)
        if jobs != self._jobs:  # a resumed job may have more epochs
            self._read_settings(jobs)
        if jobs and once:
            ranks, is_running = flight.look(jobs[-1])
            state = self._state(ranks) if is_running or has_ended(ranks) else SILENT
        else:
            ranks = flight.read_all(jobs[-1]) if jobs else []
            state = self._state(ranks)
        records = _read_tail(self.folder / "metrics.jsonl")
        steps = [record for record in records if record["kind"] == "step"]
        tests = [record for record in records if record["kind"] == "evaluation"]
        seen = [int(entry["seen"]) for entry in steps if is_plain_number(entry.get("seen"))]
        return RunStatus(
            folder=self.folder,
            state=state,
            seconds=max((entry.seen - entry.started for entry in ranks), default=0.0),
            ranks=ranks,
            steps=steps,
            tests=tests,
            speed=newest_speed(records),
            overall=overall_speed(records),
            seen=seen[-1] if seen else 0,
            total=self._total,
            script=self._script,
            saved=read_verification(self.folder).saved if self._script else "",
        )

    def _state(self, ranks: Sequence[Flight]) -> str:
        """Return whether the job is running, silent or has ended, and how.

        A job is running if its heartbeats keep changing. This avoids comparing the clocks of
        different nodes.
        """
        if has_ended(ranks):
            return worst_end(ranks)
        signs, now = tuple(rank.alive for rank in ranks), time.monotonic()
        if signs != self._heartbeats:
            self._heartbeats, self._changed = signs, now
        nodes = len({rank.node for rank in ranks})
        late = 5 + 3 * flight.delay(len(ranks), nodes)
        return "running" if now - self._changed < late else SILENT


def _read_tail(path: Path) -> list[Record]:
    """Return the records at the end of metrics.jsonl, or [] if it cannot be read."""
    try:
        with path.open("rb") as file:
            size = file.seek(0, 2)
            file.seek(max(0, size - TAIL))
            lines = file.read(TAIL).splitlines()
    except OSError:
        return []
    # The first line may be cut by the seek, and the last one may be incomplete.
    records = (parse_record(line.decode(errors="replace")) for line in lines[size > TAIL :])
    return [record for record in records if record is not None]


def _total_samples(settings: Mapping[str, Any]) -> int:
    """Return the number of samples that the whole run will process, or 0 if unknown."""
    epochs, samples = settings.get("train.epochs"), settings.get("data.epoch_samples")
    steps, batch = settings.get("train.max_steps"), settings.get("train.global_batch")
    samples = samples or settings.get(f"{WRITER}.samples")
    if samples is None:
        folders = settings.get("data.train")
        with suppress(MpidlError, OSError):
            each = folders if isinstance(folders, list) else [folders]
            samples = sum(load_manifest(str(path)).samples for path in each)
    length = (settings["train.steps"], batch) if settings.get("train.steps") else (samples, epochs)
    totals = [
        size * count
        for size, count in (length, (steps, batch))
        if type(size) is int and type(count) is int and size > 0
    ]
    return min(totals, default=0)
