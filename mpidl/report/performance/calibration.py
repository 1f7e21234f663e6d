"""Corrects predicted step times with measured runs, and gives each prediction an error range.

The constants and `ACCURACY` come from scripts/published.py; a test keeps them in agreement.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from mpidl.errors import ConfigError
from mpidl.report.performance.machine import Machine
from mpidl.report.performance.step import Step, Work, plan_step

RANGE_WIDTH = 0.15  # of the efficiency range
RANGE_ABOVE = 0.026  # the part of the range that is above the prediction; fitted
ACCURACY = """\
Accuracy on published GPU runs of other frameworks, each predicted without fitting to its source:
  without --measured: mean error 6.4 points on the 19 runs used to design the model (always
    answering 90 %: 5.6) and 4.1 on 18 further runs (4.6); the range held only 22 of these 37;
  with --measured on 1 and 2 nodes: 2.4 points on 9 of the 19 (always 90 %: 3.7) and 1.0 on 8 of
    the 18 (6.6); the range held 14 of these 17.
Without --measured, the model misses its target of 5 points and 80 % of runs in the range.
Predictions for CPU clusters, and calibrated predictions beyond 256 ranks, are not validated."""
_BISECTIONS = 40


def efficiency_range(efficiency: float, above: float = RANGE_ABOVE) -> tuple[float, float]:
    """Return the likely (low, high) bounds around a predicted scaling efficiency."""
    low = max(efficiency + above - RANGE_WIDTH, efficiency / 2)
    return low, min(efficiency + above, 2 * efficiency, 1.0)


class Calibration:
    """The cost model, corrected so that it reproduces measured step times.

    The run with the fewest ranks determines the compute time. The residual (measured minus
    predicted time) of the largest single-node run is added to all larger jobs. Any further residual
    of multi-node runs is attributed to the network, and is scaled by the bytes that cross a node's
    link.

    Args:
        measured: Seconds per step by number of ranks, with the same batch size per rank. If empty,
            the model is not corrected.

    Attributes:
        machine: The machine, which calibration does not change.
        work: The workload, with the compute time that the smallest run implies.

    Raises:
        ConfigError: No run is on a single node, or the smallest run is faster than its predicted
            communication.
    """

    def __init__(self, machine: Machine, work: Work, measured: Mapping[int, float]) -> None:
        self.machine, self.work = machine, work
        if measured:
            self.work = replace(work, compute=self._solve_compute(*min(measured.items())))
        self._residuals = {
            size: seconds - plan_step(machine, size, self.work).seconds
            for size, seconds in measured.items()
        }

    def predict(self, size: int) -> Step:
        """Predict a step on `size` ranks."""
        step = plan_step(self.machine, size, self.work)
        unexplained = self._unexplained(size)
        if size not in self._residuals:
            unexplained = max(unexplained, self.work.compute - step.seconds)
        seconds = step.seconds + unexplained
        efficiency = self.work.compute / seconds
        return replace(step, unexplained=unexplained, seconds=seconds, efficiency=efficiency)

    def likely_range(self, step: Step) -> tuple[float, float]:
        """Return a step's (low, high) efficiency; they are equal for one rank or if measured."""
        if step.ranks == 1 or step.ranks in self._residuals:
            return step.efficiency, step.efficiency
        return efficiency_range(step.efficiency)

    def _solve_compute(self, size: int, seconds: float) -> float:
        """Return the compute time for which the model predicts `seconds` on `size` ranks."""
        if size > self.machine.ranks_per_node:
            raise ConfigError(
                f"one measured run must be on a single node, but the smallest has {size} ranks and "
                "a node "
                f"has {self.machine.ranks_per_node}",
                option="--measured",
                remedy="add a run on one node, or correct --ranks-per-node",
            )
        low, high = 0.0, seconds
        for _ in range(_BISECTIONS):
            middle = (low + high) / 2
            step = plan_step(self.machine, size, replace(self.work, compute=middle))
            low, high = (middle, high) if step.seconds < seconds else (low, middle)
        if not low:
            raise ConfigError(
                f"a step on {size} rank(s) took {1e3 * seconds:.3g} ms, but the cost model needs "
                f"{1e3 * step.seconds:.3g} ms for communication and input alone",
                option="--measured",
                remedy="check --gradient-mb, --gpu-link-gb-s, --machine and --storage-gb-s, or "
                "add a run on one rank",
            )
        return high

    def _unexplained(self, size: int) -> float:
        """Return the correction in seconds for `size` ranks, based on the nearest measured runs."""
        node = self.machine.ranks_per_node
        smaller = [ranks for ranks in self._residuals if ranks <= min(size, node)]
        local = self._residuals[max(smaller)] if smaller else 0.0
        several = sorted(ranks for ranks in self._residuals if ranks > node)
        if size <= node or not several:
            return local
        nearest = max((ranks for ranks in several if ranks <= size), default=several[0])
        network = self._residuals[nearest] - local
        if network > 0:  # a run that beats the model gives no reason to expect a growing gain
            network *= self._link_share(size) / self._link_share(nearest)
        return local + network

    def _link_share(self, size: int) -> float:
        """Return the fraction of the gradients that crosses a node's link in one ring pass.

        A host all-reduce runs between nodes; NCCL and ZeRO run between all ranks.
        """
        flat = self.machine.gpu_link_gb_s or self.work.zero_stage
        members = size if flat else self.machine.count_nodes(size)
        return (members - 1) / members
