"""Compare runs that train or have trained: the best result of each, and the settings that differ.

Reads what each has written into its folder. It needs no MPI. 'mpidl compare' trains.
"""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from mpidl.cli.command import NOTHING, Command, Flag, JsonObject, Positional
from mpidl.cli.look import printable

if TYPE_CHECKING:
    from mpidl.report.facts import TrainingRun

TEXT = 60  # characters of a value


class RunsCommand(Command, frozen=True):
    """Options of `mpidl runs`.

    Attributes:
        folders: Folder of a run (train.output).
        plot: Draw their curves there (.png, .pdf, .svg), or write the page of `mpidl report`
            (.html).
    """

    DUTY = NOTHING

    folders: Annotated[tuple[Path, ...], Positional(metavar="RUN")]
    plot: Annotated[Path | None, Flag(metavar="FILE")] = None

    def run(self) -> JsonObject:
        """Print a table with a line for each run."""
        from mpidl.files import check_folder
        from mpidl.observe.metrics import find_final_test
        from mpidl.observe.plot import check_plot
        from mpidl.report.facts import differences, read_run

        as_page = self.plot is not None and self.plot.suffix == ".html"
        if self.plot:
            (check_folder if as_page else check_plot)(self.plot)
        found = [read_run(folder) for folder in self.folders]
        unlike = differences(found)
        if not self.json:
            print_table([_row(one, own) for one, own in zip(found, unlike, strict=True)])
        if self.plot and as_page:
            from mpidl.report.facts import read_facts
            from mpidl.report.page import write_report

            write_report([read_facts(folder) for folder in self.folders], self.plot)
        elif self.plot:
            _plot(found, unlike, self.plot)
        return {
            "runs": [
                {"run": str(one.folder), "best": one.best, "settings": own}
                | ({"test": test} if (test := find_final_test(one.records)) else {})
                for one, own in zip(found, unlike, strict=True)
            ]
        }


def _plot(runs: Sequence[TrainingRun], unlike: Sequence[dict[str, Any]], path: Path) -> None:
    """Draw the curves of all runs, the best ones first."""
    from mpidl.observe.plot import plot_runs
    from mpidl.task import is_larger_better, is_share

    metric = runs[0].metric
    sign = -1 if is_larger_better(metric) else 1
    pairs = list(zip(runs, unlike, strict=True))
    pairs.sort(key=lambda pair: sign * float(pair[0].best.get(metric, math.inf * sign)))
    curves = {_name(one, own): one.records for one, own in pairs}
    plot_runs(curves, path, metric, percent=is_share(metric))


def _row(one: TrainingRun, own: dict[str, Any]) -> dict[str, str]:
    """Cells by the names of their columns."""
    from mpidl.task import format_metric

    metrics = {name.replace("_", " "): format_metric(name, v) for name, v in one.metrics.items()}
    epochs = f"{one.best.get('epoch')} of {one.settings.get('train.epochs')}"
    rest = {"best epoch": epochs, "seconds": f"{one.seconds:,.0f}", "settings": _settings(own)}
    return {"run": str(one.folder)} | metrics | rest


def _settings(own: dict[str, Any]) -> str:
    """Settings as `--set` takes them."""
    texts = {k: v if isinstance(v, str) else json.dumps(v) for k, v in own.items()}
    return " ".join(f"{name}={printable(text, TEXT)}" for name, text in texts.items())


def _name(one: TrainingRun, own: dict[str, Any]) -> str:
    """What stands beside the curve of a run."""
    return printable(f"{one.folder}  {_settings(own)}".strip(), 80)


def print_table(rows: list[dict[str, str]]) -> None:
    """Print rows below each other; a run of another task has other columns."""
    names = [name for name in dict.fromkeys(n for row in rows for n in row) if name != "settings"]
    lines = [{name: name for name in [*names, "settings"]}, *rows]
    widths = {name: max(len(line.get(name, "")) for line in lines) for name in names}
    for line in lines:
        cells = [f"{line.get(name, '-'):<{width}}" for name, width in widths.items()]
        print("  ".join([*cells, line["settings"]]).rstrip())
