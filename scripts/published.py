"""Compares published runs with the cost model of `mpidl plan`: python scripts/published.py

No parameter is fitted: all rows use the same hardware constants, and the per-row values come
from the publications. scripts/document.py writes the table into
docs/evidence/performance.md.
"""

from __future__ import annotations

from dataclasses import dataclass

from mpidl.performance.machine import Machine
from mpidl.performance.step import Work, plan_step

PCIE = 12.0  # GB/s between the GPUs of a node, PCI Express 3.0 x16
MEMORY = 732.0 / 3  # GB/s of sums on a P100: two numbers are read and one is written
GOYAL = "Goyal et al., 2017"
AKIBA = "Akiba et al., 2017"
HOROVOD = "Sergeev and Del Balso, 2018"
# Horovod's page of benchmarks before it had 512 GPUs
HOROVOD_PAGE = "Horovod's first benchmarks"
# MB of gradients in float32, and images a second of one P100, by samples at once. Speeds are from
# TensorFlow's page of benchmarks (2017), that of ResNet-101 from Horovod's (16 GPUs together)
MODELS = {
    "ResNet-50": (102.0, {32: 195.0}),
    "Inception V3": (95.0, {64: 142.0}),
    "ResNet-101": (178.0, {64: 1656.82 / 16}),
    "VGG-16": (553.0, {64: 154.0}),
}


@dataclass(frozen=True)
class Run:
    """A published run on P100 GPUs.

    Attributes:
        source: Where it is published.
        model: One of `MODELS`.
        nodes: Number of nodes.
        gpus: GPUs per node.
        gbit: Link speed of a node, in Gbit/s.
        batch: Images per GPU and step.
        baseline: GPUs that the efficiency is relative to.
        efficiency: As published, in percent.
        overlap: Whether communication overlaps with the backward pass.
        halved: Whether gradients are sent as 16-bit floats.
    """

    source: str
    model: str
    nodes: int
    gpus: int
    gbit: float
    batch: int
    baseline: int
    efficiency: int
    overlap: bool = True
    halved: bool = False

    def predict(self) -> float:
        """Return the predicted scaling efficiency in percent."""
        machine = Machine(
            bandwidth_gb_s=self.gbit / 8,
            node_gb_s=PCIE,
            memory_gb_s=PCIE * self.gpus,
            reduce_gb_s=MEMORY,
            shared_gb_s=PCIE / 2,  # each GPU sends and receives everything about twice
            ranks_per_node=self.gpus,
        )
        megabytes, speeds = MODELS[self.model]
        work = Work(
            gradient_bytes=int(megabytes * 1e6 / (2 if self.halved else 1)),
            compute=self.batch / speeds[self.batch],
            overlap=self.overlap,
        )
        alone = plan_step(machine, self.baseline, work).seconds
        return 100 * alone / plan_step(machine, self.nodes * self.gpus, work).seconds


RUNS = (
    Run(GOYAL, "ResNet-50", 32, 8, 50, 32, baseline=8, efficiency=90),
    Run(AKIBA, "ResNet-50", 128, 8, 56, 32, 8, 80, overlap=False, halved=True),
    *(
        Run(source, model, nodes, 4, 25, 64, baseline=1, efficiency=efficiency)
        for source, nodes, published in (
            (HOROVOD_PAGE, 32, (90, 90, 79)),
            (HOROVOD, 128, (90, 90, 68)),
        )
        for model, efficiency in zip(
            ("Inception V3", "ResNet-101", "VGG-16"), published, strict=True
        )
    ),
)


def table() -> str:
    """Return a Markdown table with one row for each run."""
    lines = [
        "| source | model | P100 GPUs | node link | published | predicted | difference |",
        "| --- | --- | --- | --- | --- | --- | --- |",
    ]
    for run in RUNS:
        predicted = run.predict()
        gpus = f"{run.nodes * run.gpus:,} on {run.nodes} nodes"
        lines.append(
            f"| {run.source} | {run.model} | {gpus} | {run.gbit:g} Gbit/s | {run.efficiency} % | "
            f"{predicted:.0f} % | {predicted - run.efficiency:+.0f} |"
        )
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    print(table(), end="")
