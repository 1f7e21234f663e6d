"""Diagnose a job: which rank failed or hung, where and when, and which node to avoid.

Reads the flight recorder files that the ranks write to the run folder. Needs no MPI, and also works
while the job hangs.
"""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from mpidl.base.files import meant, read_toml
from mpidl.base.log import logger
from mpidl.cli.command import NOTHING, Command, Flag, JsonObject, Positional
from mpidl.errors import DataError

if TYPE_CHECKING:
    from mpidl.comm.fault.diagnosis import Verdict
    from mpidl.comm.fault.flight import Flight

FRAMES, FRAMES_WAITED = 16, 4  # stack frames shown for a failed rank, and for a waiting rank
COLLECTIVES = 4
DETAILED = 2  # number of waiting ranks that are shown in detail
SHOWN = 32  # maximum number of uninvolved ranks to list


class WhyCommand(Command, frozen=True):
    """Options of `mpidl why`.

    Attributes:
        folder: Folder of the run (train.output, or --run-dir), its TOML file, or its job ID; or the
            --out of an unfinished batch job.
        job: Diagnose the run's Nth job before the latest one.
    """

    ACCESS = NOTHING

    folder: Annotated[Path, Positional(metavar="RUN")]
    job: Annotated[int, Flag(metavar="N")] = 0

    def run(self) -> JsonObject:
        """Print the diagnosis, a table of the ranks, and their last collectives and stacks."""
        from mpidl.comm.fault.diagnosis import diagnose, state
        from mpidl.comm.fault.flight import jobs, look
        from mpidl.report.verification import read_verification

        run_folder = find_run(self.folder)
        job_folders = jobs(run_folder)
        if not 0 <= self.job < len(job_folders):
            raise DataError(
                f"has flight records of only {len(job_folders)} job(s)",
                file=run_folder,
                remedy="name the folder train.output of a run; its jobs are counted back from 0, "
                "the latest job",
            )
        folder = job_folders[-1 - self.job]
        flights, runs = look(folder)
        if not flights:
            raise DataError("contains no flight records", file=folder)
        verdict = diagnose(flights, runs=runs)
        findings = read_verification(run_folder).lines
        if not self.json:
            _print(verdict, flights, findings)
        ranks = [asdict(flight) | {"state": state(flight, verdict)} for flight in flights]
        return asdict(verdict) | {"job": folder.name, "flights": ranks, "verification": findings}


def find_run(named: Path) -> Path:
    """Resolve a folder, TOML file or job ID to the run folder.

    Raises:
        DataError: The job is unknown, or is a Python script that wrote no run folder.
    """
    from mpidl.cli.jobs import is_meant, is_task
    from mpidl.cluster.jobs import find_statuses
    from mpidl.cluster.records import load_records
    from mpidl.comm.fault.flight import batch_folder

    if batch_folder(named).is_dir():
        return batch_folder(named)
    word = str(named)
    if named.suffix == ".toml" and named.is_file():
        return Path(read_toml(named).get("train", {}).get("output", named))
    if named.exists() or not word[:1].isalnum():
        return named
    listed = list(find_statuses(record for record in load_records() if is_meant(word, record)))
    status = next((item for item in listed if is_task(word, item)), next(iter(listed), None))
    if status is None:
        raise DataError(
            "there is no such folder, and no such job of 'mpidl submit'",
            where=word,
            remedy=meant(named)
            or "name the folder train.output of the run; 'mpidl jobs --all' lists jobs",
        )
    if not status.folder:
        raise DataError(
            f"{status.state.phase}{status.reason and f': {status.reason}'}; its script has left no "
            "flight records of its ranks",
            where=f"job {status.job}",
            remedy=f"read its log: {status.log}",
        )
    if status.reason:  # a job that was rejected before its first step has no flight records
        logger.notice(f"the last error in the log of job {status.job}: {status.reason}")
    return Path(status.folder)


def _print(verdict: Verdict, flights: list[Flight], findings: list[str]) -> None:
    print(verdict.sentence, *findings, sep="\n  ")
    if verdict.nodes:
        print(f"  start again without it: sbatch --exclude={','.join(verdict.nodes)} ...")
    if missing := flights[0].ranks - len(flights):
        print(f"  {missing} rank(s) left no record here: was the folder on a disk of their node?")
    first = [flight for flight in flights if flight.rank in verdict.ranks]
    others = [flight for flight in flights if flight.rank not in verdict.ranks]
    _print_table([*first, *others[:SHOWN]], verdict)
    if len(others) > SHOWN:
        print(f"and {len(others) - SHOWN} more ranks (--json has them)")
    for flight in first:
        _print_last(flight, FRAMES)
    for flight in others[:DETAILED] if first else ():
        _print_last(flight, FRAMES_WAITED)


def _print_table(flights: list[Flight], verdict: Verdict) -> None:
    from mpidl.comm.fault.diagnosis import state

    end = max(flight.seen for flight in flights)
    rows = [("rank", "node", "step", "phase", "for", "state")]
    for flight in flights:
        last = flight.last
        since = f"{max(0.0, end - last.time):.1f} s"
        place = str(flight.rank), flight.node, str(last.step), last.phase, since
        rows.append((*place, state(flight, verdict)))
    widths = [max(len(row[column]) for row in rows) for column in range(5)]
    for row in rows:
        cells = (cell.ljust(width) for cell, width in zip(row, widths, strict=False))
        print("  ".join([*cells, row[5]]))


def _print_last(flight: Flight, frames: int) -> None:
    """Print a rank's last collectives and its stack trace."""
    if flight.collectives:
        print(f"\nrank {flight.rank}, last collectives:")
    for entry in flight.collectives[-COLLECTIVES:]:
        took = f"{1000 * (entry.ended - entry.begun):.2f} ms" if entry.ended else "not finished"
        print(f"  step {entry.step}, {entry.phase}: {entry}, {entry.state} ({took})")
    if flight.stack.calls:
        crash = f", {flight.stack.crash}" if flight.stack.crash else ""
        print(f"rank {flight.rank}{crash}, most recent call first:")
        print("\n".join(f"  {call}" for call in flight.stack.calls[:frames]))
