"""Watch a run: step, loss, speed, time left, and what each rank does.

Reads small files in the folder of the run, so it works from a login node. It needs no MPI.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from mpidl.cli.command import NOTHING, Command, JsonObject, Positional


class TopCommand(Command, frozen=True):
    """Options of `mpidl top`. Press q to quit.

    Attributes:
        folder: Folder of a run (train.output).
        once: Print the current status once and exit.
    """

    ACCESS = NOTHING

    folder: Annotated[Path, Positional(metavar="RUN")]
    once: bool = False

    def run(self) -> JsonObject:
        """Show the run's status until the user quits."""
        from mpidl.report.status import Watcher, part_of

        watcher = Watcher(self.folder)
        if self.json:
            status = watcher.look(once=True)
        else:
            from mpidl.report.status import show

            status = show(watcher, once=self.once)
        ranks = [
            {"rank": flight.rank, "does": part_of(flight), "step": flight.last.step}
            for flight in status.ranks
        ]
        return {
            "state": status.state,
            "step": status.step,
            "samples_per_second": status.speed,
            "seconds_left": status.left,
            "ranks": ranks,
        }
