"""Format Markdown tables that are also readable in a terminal."""

from __future__ import annotations

from collections.abc import Mapping, Sequence


def markdown_table(rows: Sequence[Mapping[str, object]]) -> str:
    """Return a Markdown table with aligned columns.

    Args:
        rows: A mapping from column titles to cells for each row. Columns appear in order of first
            use. Floats below 1,000 have three significant digits.
    """
    head = list(dict.fromkeys(title for row in rows for title in row))
    cells = [head, *([_cell(row.get(title, "-")) for title in head] for row in rows)]
    widths = [max(3, *map(len, column)) for column in zip(*cells, strict=True)]
    lines = [
        " | ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True))
        for row in cells
    ]
    lines.insert(1, " | ".join("-" * width for width in widths))
    return "\n".join(f"| {line} |" for line in lines)


def _cell(value: object) -> str:
    if isinstance(value, float) and value:
        short = f"{value:.3g}"
        return f"{value:,.0f}" if abs(value) >= 1000 or "e+" in short else short
    return f"{value:,}" if isinstance(value, int) else str(value)
