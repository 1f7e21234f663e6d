"""Write a report of one or more runs: learning curves, time breakdown and tuning advice.

The report is a single self-contained HTML file. Needs no MPI.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from mpidl.base.log import replace_controls
from mpidl.cli.arguments import Plaintext, Recipients
from mpidl.cli.command import NOTHING, Command, Flag, JsonObject, Positional


class ReportCommand(Command, frozen=True):
    """Options of `mpidl report`.

    Attributes:
        folders: Folder of a run (train.output).
        output: HTML file to write (default: report.html in the run folder, or in the current folder
            for several runs).
    """

    ACCESS = NOTHING

    folders: Annotated[tuple[Path, ...], Positional(metavar="RUN")]
    output: Annotated[Path | None, Flag(metavar="FILE")] = None
    seal_for: Recipients = ()
    plaintext: Plaintext = False

    def run(self) -> JsonObject:
        """Write the report, and print its path and the advice."""
        from mpidl.base.files import check_folder
        from mpidl.report.facts import read_facts
        from mpidl.report.page import FILE, write_report

        default_folder = self.folders[0] if len(self.folders) == 1 else Path()
        path = self.output or default_folder / FILE
        check_folder(path)
        runs = [read_facts(folder) for folder in self.folders]
        pairs = zip(runs, write_report(runs, path), strict=True)
        advice = {str(run.folder): [each._asdict() for each in items] for run, items in pairs}
        if not self.json:
            for folder, items in advice.items():
                if len(runs) > 1:
                    print(f"{folder}:")
                for item in items:
                    print(replace_controls(f"* {item['what']}: {item['remedy']}"))
            print(f"report: {path}")
        return {"report": str(path), "advice": advice}
