"""Reads the weights, losses and processes of a training job."""

from __future__ import annotations

import os
import re
from pathlib import Path

import numpy as np

from mpidl import checkpoint as ckpt
from mpidl.report.metrics import read_metrics


def final(folder: Path, run: str = "run") -> ckpt.Checkpoint:
    return ckpt.read_checkpoint(ckpt.list_checkpoints(folder / run / "checkpoints")[0])


def losses(folder: Path, run: str = "run") -> np.ndarray:
    records = [
        record
        for record in read_metrics(folder / run / "metrics.jsonl")
        if record["kind"] == "step"
    ]
    assert [record["step"] for record in records] == list(range(1, len(records) + 1))
    return np.array([record["loss"] for record in records])


def children_of(parent: int) -> list[int]:
    """Processes below `parent` that run mpidl."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                command = (entry / "cmdline").read_bytes()
                status = (entry / "status").read_text()
            except OSError:
                continue
            if (
                b"bin/mpidl" in command
                and b"mpirun" not in command
                and os.getsid(int(entry.name)) is not None
            ):
                match = re.search(r"PPid:\s+(\d+)", status)
                if match and _descends(int(match.group(1)), parent):
                    found.append(int(entry.name))
    return sorted(found)


def _descends(pid: int, ancestor: int) -> bool:
    while pid > 1:
        if pid == ancestor:
            return True
        try:
            pid = int(re.search(r"PPid:\s+(\d+)", Path(f"/proc/{pid}/status").read_text()).group(1))  # type: ignore[union-attr]
        except OSError:
            return False
    return False
