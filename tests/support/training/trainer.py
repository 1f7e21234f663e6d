"""A dataset and a recording observer for tests of the trainer."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import Source
from mpidl.train.observers.events import EvaluationRecord, Observer, RunResult, RunStart, StepRecord

SAMPLES, BATCH = 50, 12  # five steps an epoch, the last one smaller


class Recorder(Observer):
    """Notes all events; asks for a stop after `stop_after` steps."""

    def __init__(self, stop_after: int = 1000) -> None:
        self.events: list[str] = []
        self.steps: list[StepRecord] = []
        self.stop_after = stop_after

    @property
    def stop_requested(self) -> bool:
        return len(self.steps) >= self.stop_after

    def run_started(self, start: RunStart) -> None:
        self.events.append(f"start at {start.step} of {start.total_samples}")

    def epoch_started(self) -> None:
        self.events.append("epoch")

    def step_finished(self, record: StepRecord) -> None:
        self.steps.append(record)

    def epoch_finished(self) -> None:
        self.events.append(f"{len(self.steps)} steps")

    def evaluated(self, record: EvaluationRecord) -> None:
        self.events.append(f"evaluated {record.result.samples}")

    def stopping(self, step: int) -> None:
        self.events.append(f"stopping at {step}")

    def run_finished(self, result: RunResult) -> None:
        self.events.append("finished")

    def close(self) -> None:
        self.events.append("closed")


@pytest.fixture
def folder(tmp_path: Path, context: Any) -> Path:
    rng = np.random.default_rng(0)
    arrays = {
        "x": rng.standard_normal((SAMPLES, 4)).astype(np.float32),
        "label": rng.integers(0, 3, SAMPLES),
    }
    source = Source(
        SAMPLES, lambda low, high: {name: array[low:high] for name, array in arrays.items()}
    )
    write_dataset(source, tmp_path / "data", WriteOptions(1), context, lambda count: None)
    return tmp_path
