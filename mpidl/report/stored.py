"""The optional files of a run directory that hold its baselines, pictures and input ranges.

They are encrypted like all results. A reader treats a file that it cannot use as absent, except
that damaged ranges are an error: exports and predictions rely on them.
"""

from __future__ import annotations

from mpidl.assembly.baselines.evidence import StoredErrors
from mpidl.assembly.baselines.fitting import FittedBaselines
from mpidl.assembly.history.copies import HASHES
from mpidl.assembly.history.ranges import ColumnRanges
from mpidl.assembly.run_file import RunFile
from mpidl.report.chart import Pictures
from mpidl.report.comparison import BaselineComparison

COMPARISON = RunFile("comparison.bin", BaselineComparison)
FITTED = RunFile("baselines.bin", FittedBaselines)
PICTURES = RunFile("pictures.bin", Pictures)
RANGES = RunFile("ranges.bin", ColumnRanges, is_guard=True)
ERRORS = RunFile("errors.bin", StoredErrors, waits=False)  # it is written during training
RESULT_FILES = tuple(file.name for file in (COMPARISON, FITTED, PICTURES, RANGES, ERRORS, HASHES))
