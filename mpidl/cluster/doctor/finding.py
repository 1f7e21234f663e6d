"""The result type of the doctor's checks."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from mpidl.base.installed import locate_pages

State = Literal["ok", "note", "problem"]


@dataclass(frozen=True)
class Finding:
    """The result of one check, shown as one line of the report.

    Attributes:
        name: Subject of the check, such as "HDF5".
        state: "ok"; "note" if a feature or speed is lost; "problem" if jobs cannot run.
        advice: What the user can do about it; empty if there is nothing to do.
    """

    name: str
    value: str
    state: State = "ok"
    advice: str = ""

    def __post_init__(self) -> None:
        object.__setattr__(self, "advice", locate_pages(self.advice))
