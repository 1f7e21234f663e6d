"""Why a node is slow, from files as Linux has them."""

from __future__ import annotations

from pathlib import Path

import pytest

from mpidl.report.performance.slowness import NodeLoad

pytestmark = pytest.mark.ci

CORES = frozenset({0, 1})
USUAL = {
    "proc/loadavg": "1.95 1.5 1.2 3/400 1234",
    "proc/pressure/cpu": "some avg10=2.00 avg60=1.00 avg300=0.00 total=1",
    "proc/pressure/memory": "some avg10=0.00 avg60=0.00 avg300=0.00 total=0",
    "proc/self/status": "Name:\tpython\nVmSwap:\t       0 kB\n",
}
for core in CORES:
    folder = f"sys/devices/system/cpu/cpu{core}"
    USUAL[f"{folder}/cpufreq/scaling_cur_freq"] = "2900000\n"
    USUAL[f"{folder}/cpufreq/cpuinfo_max_freq"] = "3000000\n"
    USUAL[f"{folder}/thermal_throttle/core_throttle_count"] = "5\n"


def node(root: Path, **changes: str) -> NodeLoad:
    for name, text in (USUAL | changes).items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return NodeLoad.read(root, CORES)


@pytest.mark.parametrize(
    ("path", "text", "words"),
    [
        ("proc/loadavg", "8.00 1 1 1/2 3", "4.0 processes"),
        ("proc/pressure/cpu", "some avg10=60.00 avg60=1", "other processes"),
        ("proc/pressure/memory", "some avg10=30.00 avg60=1", "lacks memory"),
        ("proc/self/status", "VmSwap:\t 4000 kB", "lacks memory"),
        ("sys/devices/system/cpu/cpu1/cpufreq/scaling_cur_freq", "1200000", "40 %"),
        ("sys/devices/system/cpu/cpu1/thermal_throttle/core_throttle_count", "6", "too hot"),
        ("proc/self/status", "", "are normal"),
    ],
)
def test_reasons(tmp_path: Path, path: str, text: str, words: str) -> None:
    before = node(tmp_path)
    now = node(tmp_path, **{path: text})
    assert words in now.reason(before)
    if "VmSwap" in text:  # as at the start of the run: that is not what slows it down
        assert "are normal" in now.reason(now)


def test_a_machine_that_tells_nothing(tmp_path: Path) -> None:
    assert NodeLoad.read(tmp_path, CORES) == NodeLoad()
