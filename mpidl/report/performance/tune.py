"""Measures the fastest all-reduce algorithm for each message size, for `mpidl tune`."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

import mpidl
from mpidl.base.files import write_file
from mpidl.collectives import all_reduce
from mpidl.collectives.dispatch import AUTO_RING, TABLE_VERSION, load_table
from mpidl.collectives.group import Group
from mpidl.report.performance.measure import time_interleaved, usable_algorithms

SIZES = tuple(4 << (2 * power) for power in range(14))  # 4 B to 256 MiB
MARGIN = 0.97  # switch algorithms between adjacent sizes only for a gain of at least 3 %


def measure_sizes(group: Group, largest: int) -> list[tuple[int, dict[str, float]]]:
    """Time all algorithms that these ranks can use, as "auto" would run them. Collective.

    Args:
        largest: Bytes of the largest message.

    Returns:
        For each size: bytes, and {algorithm: median seconds}.
    """
    rows = []
    for nbytes in (size for size in SIZES if size <= largest):
        buffer = np.zeros(nbytes // 4, np.float32)
        reduce = partial(all_reduce, buffer, comm=group)
        calls = {
            name: partial(reduce, algorithm=AUTO_RING if name == "ring" else name)
            for name in usable_algorithms(group)
        }
        rows.append((nbytes, time_interleaved(calls, group, seconds=0.3, min_rounds=3)))
    return rows


def fastest_by_size(rows: list[tuple[int, dict[str, float]]]) -> list[tuple[int, str]]:
    """Return the fastest algorithm by message size, as ascending (minimum bytes, algorithm) pairs.

    The algorithm chosen for the previous size is kept if it is almost as fast as the fastest.
    """
    table: list[tuple[int, str]] = []
    for nbytes, times in rows:
        best = min(times, key=lambda name: times[name])
        if not table or times[best] < MARGIN * times[table[-1][1]]:
            table.append((nbytes if table else 0, best))
    return table


def save_table(
    path: Path, layout: str, table: list[tuple[int, str]], machine: dict[str, Any]
) -> None:
    """Save the fastest algorithms for one rank placement, keeping the file's other entries.

    Args:
        path: The file, replaced atomically.
        layout: Key of the placement, from `dispatch.layout_key`.
        table: Result of `fastest_by_size`.
        machine: Description of the machine, stored for information only.
    """
    tables = {key: [list(row) for row in rows] for key, rows in load_table(path).items()}
    tables[layout] = [list(row) for row in table]
    path.parent.mkdir(parents=True, exist_ok=True)
    content = {
        "version": TABLE_VERSION,
        "release": mpidl.__version__,
        "all_reduce": tables,
        "machine": machine,
    }
    write_file(path, f"{json.dumps(content, indent=1)}\n".encode())
    load_table.cache_clear()
