"""A report of a run, or of several: what it has learned, where its time went, what to change.

One HTML file that opens anywhere, also copied from a cluster. It needs no MPI.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from mpidl.cli.arguments import Plaintext, Recipients
from mpidl.cli.command import NOTHING, Command, Flag, JsonObject, Positional


class ReportCommand(Command, frozen=True):
    """Options of `mpidl report`.

    Attributes:
        folders: Folder of a run (train.output).
        output: The page (default: report.html in the folder of the run; for several runs, here).
    """

    DUTY = NOTHING

    folders: Annotated[tuple[Path, ...], Positional(metavar="RUN")]
    output: Annotated[Path | None, Flag(metavar="FILE")] = None
    seal_for: Recipients = ()
    plaintext: Plaintext = False

    def run(self) -> JsonObject:
        """Write the page; print its place and the advice."""
        from mpidl.files import check_folder
        from mpidl.report.facts import read_facts
        from mpidl.report.page import FILE, write_report

        alone = self.folders[0] if len(self.folders) == 1 else Path()
        path = self.output or alone / FILE
        check_folder(path)
        found = [read_facts(folder) for folder in self.folders]
        pairs = zip(found, write_report(found, path), strict=True)
        advice = {str(one.folder): [each._asdict() for each in items] for one, items in pairs}
        if not self.json:
            for folder, items in advice.items():
                if len(found) > 1:
                    print(f"{folder}:")
                for item in items:
                    print(f"* {item['what']}: {item['remedy']}")
            print(f"report: {path}")
        return {"report": str(path), "advice": advice}
