"""Compare running or finished runs: the best result of each, and the settings that differ.

Only reads the run folders, and needs no MPI. To train and compare strategies, use 'mpidl compare'.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec

from mpidl.base.log import logger
from mpidl.cli.command import NOTHING, Command, Flag, JsonObject, Positional
from mpidl.cli.look import printable
from mpidl.errors import DataError

if TYPE_CHECKING:
    from mpidl.report.comparison import BaselineComparison
    from mpidl.report.facts import TrainingRun

TEXT = 60  # characters of a value


class RunsCommand(Command, frozen=True):
    """Options of `mpidl runs`.

    Attributes:
        folders: Folder of a run (train.output), or a folder of runs (default: runs).
        plot: Plot the learning curves to this file (.png, .pdf, .svg), or write a full report
            (.html).
    """

    ACCESS = NOTHING

    folders: Annotated[tuple[Path, ...], Positional(metavar="RUN")] = ()
    plot: Annotated[Path | None, Flag(metavar="FILE")] = None

    def run(self) -> JsonObject:
        """Print a table with a line for each run."""
        from mpidl.base.files import check_folder
        from mpidl.report.comparison import BaselineComparison
        from mpidl.report.facts import describe_history, differences, label_validation_sets
        from mpidl.report.plot import check_plot
        from mpidl.report.stored import COMPARISON

        as_page = self.plot is not None and self.plot.suffix == ".html"
        if self.plot:
            (check_folder if as_page else check_plot)(self.plot)
        runs = [run for folder in self.folders or [Path("runs")] for run in _read_runs(folder)]
        folders = [run.folder for run in runs]
        differing = differences(runs)
        if self.plot and as_page:
            from mpidl.report.facts import read_facts
            from mpidl.report.page import write_report

            write_report([read_facts(folder) for folder in folders], self.plot)
        elif self.plot:
            _plot(runs, differing, self.plot)
        # Only now: decrypting a comparison would make the plot an encrypted file.
        comparisons = [COMPARISON.read(folder) or BaselineComparison() for folder in folders]
        described = list(zip(runs, differing, comparisons, strict=True))
        rows = [_row(*run) for run in described]
        records = [_record(*run) for run in described]
        labels = label_validation_sets(folders)
        for row, record, label in zip(rows, records, labels, strict=True):
            if label:
                row["validation set"] = record["validation_set"] = label
        if not self.json:
            print_table(rows)
            for run in runs:
                for line in describe_history(run):
                    print(printable(f"{run.folder} changed {line}", 4 * TEXT))
        if any(labels):
            logger.notice("the validation sets differ: compare only runs that have the same one")
        return {"runs": records}


def _read_runs(folder: Path) -> list[TrainingRun]:
    """Read a run, or all runs within a folder that have a result, also the tasks of sweeps."""
    from mpidl.report.facts import read_run

    if (folder / "config.json").exists():
        return [read_run(folder)]
    runs = []
    for path in sorted([*folder.glob("*/config.json"), *folder.glob("*/task-*/config.json")]):
        try:
            runs.append(read_run(path.parent))
        except DataError as error:
            logger.notice(f"{path.parent} is omitted: it {error.what}")
    return runs or [read_run(folder)]  # which raises the error


def _record(
    run: TrainingRun, settings: dict[str, Any], comparison: BaselineComparison
) -> JsonObject:
    from mpidl.config.changes import list_changes
    from mpidl.report.metrics import find_final_test

    record = {"run": str(run.folder), "best": run.best, "settings": settings}
    if changes := list_changes(run.settings):
        record["changes"] = msgspec.to_builtins(changes)
    if test := find_final_test(run.records):
        record["test"] = test
    if comparison.baselines:
        record["baselines"] = comparison.record()
    return record


def _plot(runs: Sequence[TrainingRun], differing: Sequence[dict[str, Any]], path: Path) -> None:
    """Draw the curves of all runs, the best ones first."""
    from mpidl.report.charts import comparison_charts
    from mpidl.report.facts import RunFacts, rank_runs
    from mpidl.report.plot import plot_charts

    facts = [RunFacts(r.folder, r.settings, r.records, metric=r.metric, best=r.best) for r in runs]
    order = rank_runs(facts)
    labels = [_name(runs[index], differing[index]) for index in order]
    plot_charts(list(comparison_charts([facts[index] for index in order], labels)), path, "")


def _row(
    run: TrainingRun, settings: dict[str, Any], comparison: BaselineComparison
) -> dict[str, str]:
    """Return a run's table cells by column name."""
    from mpidl.task import format_metric

    metrics = {name.replace("_", " "): format_metric(name, v) for name, v in run.metrics.items()}
    epochs = f"{run.best.get('epoch')} of {run.settings.get('train.epochs')}"
    if run.settings.get("train.steps"):
        epochs = str(run.best.get("epoch"))
    rest = {"best epoch": epochs, "seconds": f"{run.seconds:,.0f}", "settings": _settings(settings)}
    if comparison.baselines:
        rest["baseline"] = printable(comparison.final.describe_briefly(), TEXT)
    return {"run": str(run.folder)} | metrics | rest


def _settings(settings: dict[str, Any]) -> str:
    """Format settings as KEY=VALUE pairs, as `--set` accepts them."""
    strings = {k: v if isinstance(v, str) else json.dumps(v) for k, v in settings.items()}
    return " ".join(f"{name}={printable(text, TEXT)}" for name, text in strings.items())


def _name(run: TrainingRun, settings: dict[str, Any]) -> str:
    """Return the legend label of a run."""
    return printable(f"{run.folder}  {_settings(settings)}".strip(), 80)


def print_table(rows: list[dict[str, str]]) -> None:
    """Print the rows as an aligned table, with "-" for metrics that a run lacks."""
    names = [name for name in dict.fromkeys(n for row in rows for n in row) if name != "settings"]
    lines = [{name: name for name in [*names, "settings"]}, *rows]
    widths = {name: max(len(line.get(name, "")) for line in lines) for name in names}
    for line in lines:
        cells = [f"{line.get(name, '-'):<{width}}" for name, width in widths.items()]
        print("  ".join([*cells, line["settings"]]).rstrip())
