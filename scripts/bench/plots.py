"""Draws the plot of docs/evidence from the table that its benchmark has put there."""

from __future__ import annotations

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from page import PAGES, PLACE

Columns = dict[str, list[str]]
ALGORITHMS = {
    "auto": "mpidl auto (shared memory)",
    "ring": "mpidl ring (Sendrecv)",
    "native": "mpidl native (Allreduce with checks)",
    "Allreduce": "Open MPI Allreduce",
    "gloo": "PyTorch Gloo",
}


def read_columns(name: str) -> Columns:
    """Return the cells of a benchmark's table, by the heading of their column."""
    places = (match for page in PAGES for match in PLACE.finditer(page.read_text()))
    text = next(match[0] for match in places if match[2] == name)
    rows = [line[2:-2].split(" | ") for line in text.splitlines() if line.startswith("| ")]
    return {heading: cells for heading, _, *cells in zip(*rows, strict=True)}


def to_numbers(cells: list[str]) -> list[float]:
    return [float(cell.replace(",", "")) for cell in cells]


def draw_bandwidth(axes: Axes, table: Columns) -> None:
    sizes = to_numbers(table["bytes"])
    for (name, label), marker in zip(ALGORITHMS.items(), "osv^x", strict=True):
        microseconds = to_numbers(table[name])
        rates = [size / time / 1e3 for size, time in zip(sizes, microseconds, strict=True)]
        axes.semilogx(sizes, rates, marker=marker, label=label)
    axes.set(xlabel="message size, bytes", ylabel="all-reduce bandwidth, GB/s")
    axes.legend(frameon=False)


def main() -> None:
    figure = Figure(figsize=(7, 3.2), layout="constrained")
    axes = figure.subplots()
    axes.spines[["top", "right"]].set_visible(False)
    draw_bandwidth(axes, read_columns("collectives"))
    figure.savefig(PAGES[0].with_name("collectives.png"), dpi=120)


if __name__ == "__main__":
    main()
