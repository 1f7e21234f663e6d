"""Read the output of runs and present it: HTML reports, advice and the `mpidl top` screen."""

from pathlib import Path

BASE = Path(__file__).with_name("base.css")  # style sheet shared by all pages of mpidl
