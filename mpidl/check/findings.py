"""The result of each check, and the table that shows the results."""

from __future__ import annotations

import textwrap
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

import msgspec

from mpidl.errors import MpidlError

WIDTH = 100
Status = Literal["passed", "warning", "failed", "not checked"]


class Difference(msgspec.Struct, frozen=True):
    """The first quantity in which two computations disagree.

    Attributes:
        step: Training step, from 1.
        quantity: "buffer", "gradient", "update", "parameter", "average" (EMA), "loss" or "output".
        tensor: Name of the parameter or buffer; empty for the loss and the output.
        error: L2 norm of the difference, relative to the larger of the two norms.
    """

    step: int
    quantity: str
    tensor: str
    error: float

    def describe(self) -> str:
        """Return the difference as a phrase."""
        of = " of" if self.quantity in ("gradient", "update", "average") else ""
        subject = f"{self.quantity}{of} {self.tensor}".strip()
        return f"step {self.step}: {subject} differs by {self.error:.1e} (relative)"


class CheckResult(msgspec.Struct, frozen=True):
    """The result of one check.

    Attributes:
        detail: What was measured, or why the check could not run.
        cause: The likely cause of a failure.
        remedy: What to change so that the check passes, or can run at all.
        settings: Settings with which the check was repeated, and passed.
        inconclusive: The check applies to the job, but has compared nothing.
        grade: The harm of a script's restart: "exact", "equivalent" if only fresh random numbers
            differ, or "wrong". "note" marks another harmless finding.
    """

    status: Status
    detail: str
    difference: Difference | None = None
    cause: str = ""
    remedy: str = ""
    settings: tuple[str, ...] = ()
    inconclusive: bool = False
    grade: Literal["", "exact", "equivalent", "wrong", "note"] = ""

    @classmethod
    def of_error(cls, status: Status, error: MpidlError) -> CheckResult:
        """Return the result of a check that was aborted by an error."""
        where = error.where if error.rank else error.location
        detail = f"{where}: {error.what}" if where else error.what
        return cls(status, str(detail), remedy=str(error.remedy))


class CheckRow(msgspec.Struct, frozen=True):
    """A row of the table.

    Attributes:
        name: Key in the JSON output.
        title: The property that is checked.
    """

    name: str
    title: str
    finding: CheckResult


@dataclass(frozen=True)
class CheckReport:
    """The results of all checks, the number of compared steps, and the gradients' transport."""

    rows: list[CheckRow]
    steps: int
    transport: str = ""

    @property
    def has_failures(self) -> bool:
        """Return whether any check failed."""
        return any(row.finding.status == "failed" for row in self.rows)

    @property
    def has_passed(self) -> bool:
        """Return whether no check has failed or was inconclusive."""
        return not self.has_failures and not any(row.finding.inconclusive for row in self.rows)


def format_table(rows: Sequence[CheckRow]) -> str:
    """Return one line per check, followed by the explanation of each check that did not pass."""
    width = max(len(row.title) for row in rows)
    lines = [_format_row(row, width, has_detail=row.finding.status == "passed") for row in rows]
    return "\n".join(lines + _explain([row for row in rows if row.finding.status != "passed"]))


class GrowingTable:
    """Prints the rows of a script's check as they become ready, and the explanations at the end."""

    TITLE_WIDTH = 27

    def __init__(self, name: str) -> None:
        self._name = name
        self._explained: list[CheckRow] = []

    def add(self, report: CheckReport, ranks: int) -> None:
        """Print the last row of a report."""
        row = report.rows[-1]
        finding = row.finding
        if len(report.rows) == 1:
            print(f"{self._name}: {report.steps} step(s) on {ranks} rank(s)\n")
        if ranks == 1 and row.name in ("samples", "noise", "ranks"):
            return  # the row of the replicas gives the reason
        is_brief = not (finding.status == "failed" or finding.remedy or finding.inconclusive)
        if not is_brief:
            self._explained.append(row)
        print(_format_row(row, self.TITLE_WIDTH, has_detail=is_brief), flush=True)

    def close(self) -> None:
        """Print the explanations of the rows so far."""
        for line in _explain(self._explained):
            print(line, flush=True)


def _label(finding: CheckResult) -> str:
    if finding.status == "failed":
        return "FAILED"
    return finding.grade if finding.grade in ("equivalent", "note") else finding.status


def _format_row(row: CheckRow, width: int, *, has_detail: bool) -> str:
    finding = row.finding
    label = _label(finding)
    parts = finding.grade if finding.grade != label else "", finding.detail if has_detail else ""
    return f"{row.title:{width}}  {label:11}  {': '.join(filter(None, parts))}".rstrip()


def _explain(rows: Sequence[CheckRow]) -> list[str]:
    explanations = []
    for row in rows:
        finding = row.finding
        explanations += ["", f"{row.title}: {_label(finding)}"]
        labeled = {"": finding.detail, "cause: ": finding.cause, "what to do: ": finding.remedy}
        explanations += [_wrap(label + text) for label, text in labeled.items() if text]
    has_failures = any(row.finding.status == "failed" for row in rows)
    titles = [row.title for row in rows if row.finding.inconclusive]
    if titles and not has_failures:
        explanations += [
            "",
            f"The job has not passed, because nothing was compared for: {'; '.join(titles)}",
        ]
    return explanations


def _wrap(text: str) -> str:
    wrapper = textwrap.TextWrapper(
        WIDTH, "  ", "    ", break_long_words=False, break_on_hyphens=False
    )
    return "\n".join(map(wrapper.fill, text.splitlines()))
