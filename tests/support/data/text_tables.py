"""Reads the rows of a text table."""

from __future__ import annotations

from mpidl.importers.tables.text.table import TextTable


def rows_of(table: TextTable) -> list[tuple[str, ...]]:
    """The rows of this rank as texts."""
    found: list[tuple[str, ...]] = []
    for start, batch in table.pieces(table.names):
        assert start == len(found)
        found += zip(*batch.to_pydict().values(), strict=True)
    return found
