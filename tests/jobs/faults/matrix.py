"""The fault matrix.

    make test-faults, or python -m tests.jobs.faults.matrix [--repeats 20] [-k PATTERN]

Each row trains a small model, lets something go wrong at a random moment, and starts the same
command again, as a scheduler would. The run must finish with all of its steps and the same bits as
an undisturbed one, which proves that no sample was lost or came twice; no job may last longer than
its limit, and `mpidl why` must name who and where.
"""

from __future__ import annotations

import argparse
import itertools
import re
import shutil
import sys
import tempfile
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec
import pytest

from mpidl.checkpoint import list_checkpoints, read_checkpoint
from mpidl.comm.fault.diagnosis import Verdict, diagnose
from mpidl.comm.fault.flight import jobs, read_all
from tests.jobs.faults.rows import ANY_PHASE, ROWS, Row
from tests.jobs.helpers import LIMIT, Job, finish, start, wait_until
from tests.paths import ROOT
from tests.support.hosts import Hosts
from tests.support.jobs.small_run import write_run

PAGE = ROOT / "docs" / "evidence" / "tables.md"
WATCHDOG = 15  # seconds; a rank that starts while the machine is busy is no hang
RETRY_SECONDS = "2"  # for which a full disk is tried again
STEPS, ACCURACY = 63, 0.95  # of the undisturbed run, which has 100 %
_CLEAN: dict[tuple[int, tuple[str, ...]], bytes] = {}
TABLE = re.compile(r"(<!-- begin table faults -->\n).*?(<!-- end faults -->)", re.DOTALL)


@dataclass(frozen=True)
class Outcome:
    """What became of a row, once.

    Attributes:
        problems: What was not as it must be.
        jobs: That it took.
        slowest: Seconds of the longest of them.
    """

    problems: tuple[str, ...]
    jobs: int
    slowest: float


@dataclass(frozen=True)
class Played:
    """A line of the log."""

    name: str
    seed: int
    outcome: Outcome


def play(row: Row, folder: Path, seed: int = 0) -> Outcome:
    """Let a fault happen, and start the job again until it finishes.

    Args:
        row: What happens.
        folder: With run.toml and its data; the run in it is made anew.
        seed: Of the moment.
    """
    if not row.is_cut:
        return _play(row, folder, seed, None)
    with Hosts(folder, file_system="coherent") as hosts:  # NFS would show the steps too late
        return _play(replace(row, during=lambda _: hosts.cut(1, 2)), folder, seed, hosts)


def _play(row: Row, folder: Path, seed: int, hosts: Hosts | None) -> Outcome:
    run = folder / "run"
    shutil.rmtree(run, ignore_errors=True)
    problems: list[str] = []
    slowest, verdict = 0.0, None
    for count in range(1, row.jobs + 2):
        begun = time.monotonic()
        try:
            job = _job(row, folder, seed, hosts, first=count == 1)
        except AssertionError as error:
            return Outcome((f"over its time limit: {str(error)[-2000:]}",), count, LIMIT)
        slowest = max(slowest, time.monotonic() - begun)
        if job.status == 0:
            break
        if not jobs(run):
            return Outcome((f"did not start: {job.err[-2000:]}",), count, slowest)
        verdict = verdict or diagnose(read_all(jobs(run)[-1]))
        if row.between is not None and count == 1:
            row.between(run)
    if job.status:
        problems.append(f"did not finish: {job.err[-2000:]}")
    elif job.result["steps"] != STEPS or job.result["accuracy"] < ACCURACY:
        problems.append(f"{job.result['steps']} steps, accuracy {job.result['accuracy']}")
    elif row.exact and parameters(run) != _undisturbed(folder, row):
        problems.append("samples were lost or came twice: its parameters are others")
    if count != row.jobs:
        problems.append(f"took {count} jobs, not {row.jobs}")
    if row.verdict is not None and (verdict is None or not _agrees(verdict, row.verdict)):
        problems.append(f"'mpidl why' says: {verdict and (_short(verdict), verdict.sentence)}")
    return Outcome(tuple(problems), count, slowest)


def _job(row: Row, folder: Path, seed: int, hosts: Hosts | None, *, first: bool) -> Job:
    command = *_command(row, folder), "--auto-resume", "--simulate", f"{row.faults} seed={seed}"
    with ThreadPoolExecutor(1) as thread:
        job = thread.submit(_run, row, command, hosts)
        if first and row.during is not None:
            metrics = folder / "run/metrics.jsonl"
            wait_until(lambda: job.done() or _steps(metrics) > 2)
            with row.during(folder):
                return job.result()
        return job.result()


def _run(row: Row, command: Sequence[str], hosts: Hosts | None) -> Job:
    if hosts is not None:
        return hosts.run(row.ranks, *command)
    return finish(
        start(row.ranks, *command, launcher=row.launcher, MPIDL_RETRY_SECONDS=RETRY_SECONDS)
    )


def _command(row: Row, folder: Path) -> list[str]:
    sets = ("checkpoint.every_steps=4", f"sync.watchdog={WATCHDOG}", *row.settings)
    options = [word for each in sets for word in ("--set", each.replace("{folder}", str(folder)))]
    return ["mpidl", "train", str(folder / "run.toml"), "--json", *options]


def _steps(metrics: Path) -> int:
    return metrics.read_text().count('"step"') if metrics.exists() else 0


def parameters(run: Path) -> bytes:
    """Of the last checkpoint of a run."""
    return read_checkpoint(list_checkpoints(run / "checkpoints")[0]).buffers["parameters"].tobytes()


def _undisturbed(folder: Path, row: Row) -> bytes:
    """The parameters of the same run without faults; runs that end alike are done once."""
    alike = tuple(text for text in row.settings if not text.startswith(("checkpoint.", "stage.")))
    key = row.ranks, alike
    if key not in _CLEAN:
        output = "--set", f"train.output={folder}/clean", "--overwrite"
        job = finish(start(row.ranks, *_command(row, folder), *output))
        assert job.status == 0, job.err
        _CLEAN[key] = parameters(folder / "clean")
    return _CLEAN[key]


def _short(verdict: Verdict) -> tuple[str, tuple[int, ...], str]:
    return verdict.what, verdict.ranks, verdict.phase


def _agrees(verdict: Verdict, expected: tuple[str, tuple[int, ...], str]) -> bool:
    what, ranks, phase = expected
    return _short(verdict) == (what, ranks, verdict.phase if phase == ANY_PHASE else phase)


def table(found: Iterable[tuple[Row, list[Outcome]]]) -> str:
    """Return a Markdown table with one row for each cause that `mpidl why` must report."""
    by_cause: dict[str, list[Outcome]] = {}
    for row, outcomes in found:
        by_cause.setdefault(row.verdict[0] if row.verdict else "", []).extend(outcomes)
    lines = [
        "| cause | runs | finished, no sample lost | `mpidl why` | most jobs | longest job |",
        "| --- | --- | --- | --- | --- | --- |",
    ]
    for cause, outcomes in by_cause.items():
        why = sum(any("mpidl why" in text for text in one.problems) for one in outcomes)
        bad = sum(any("mpidl why" not in text for text in one.problems) for one in outcomes)
        named = f"{len(outcomes) - why} right" if cause else "-"
        lines.append(
            f"| {cause or 'other'} | {len(outcomes)} | {len(outcomes) - bad} | {named} | "
            f"{max(one.jobs for one in outcomes)} | {max(one.slowest for one in outcomes):.0f} s |"
        )
    return "\n".join(lines)


def read_log(path: Path) -> list[Played]:
    """What has been played before, also by a campaign that was interrupted."""
    lines = path.read_bytes().splitlines() if path.exists() else []
    return [msgspec.json.decode(line, type=Played) for line in lines]


def campaign(rows: Iterable[Row], repeats: int, log: Path, end: float) -> None:
    """Play all rows that the log does not have yet; begin none after `end`."""
    with tempfile.TemporaryDirectory(prefix="mpidl-faults-") as made:
        write_run(Path(made))
        for seed, row in itertools.product(range(repeats), rows):
            done = {(one.name, one.seed) for one in read_log(log)}
            if time.monotonic() > end or (row.name, seed) in done:
                continue
            try:
                outcome = play(row, Path(made), seed)
            except pytest.skip.Exception as reason:  # hosts in network namespaces need root
                print(f"{row.name}: left out: {reason}", flush=True)
                continue
            with log.open("ab") as file:
                file.write(msgspec.json.encode(Played(row.name, seed, outcome)) + b"\n")
            said = "; ".join(outcome.problems) or "as expected"
            print(f"{row.name} ({seed}): {said}, {outcome.slowest:.0f} s", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else "")
    parser.add_argument("--repeats", type=int, default=20)
    parser.add_argument("-k", dest="pattern", default="", help="only rows whose name matches")
    parser.add_argument("--minutes", type=float, default=1e6, help="begin no row after that")
    parser.add_argument("--log", type=Path, help="keep outcomes here, and go on from them")
    parser.add_argument("--write", action="store_true", help=f"put the table into {PAGE.name}")
    args = parser.parse_args()
    log = args.log or Path(tempfile.mkdtemp()) / "faults.jsonl"
    rows = [row for row in ROWS if re.search(args.pattern, row.name)]
    campaign(rows, args.repeats, log, time.monotonic() + 60 * args.minutes)
    found: dict[str, list[Outcome]] = {}
    for one in read_log(log):
        found.setdefault(one.name, []).append(one.outcome)
    text = table((row, found[row.name]) for row in ROWS if row.name in found)
    print(text)
    if args.write:
        page = PAGE.read_text()
        PAGE.write_text(TABLE.sub(lambda block: f"{block[1]}\n{text}\n\n{block[2]}", page))
    return int(any(one.problems for outcomes in found.values() for one in outcomes))


if __name__ == "__main__":
    sys.exit(main())
