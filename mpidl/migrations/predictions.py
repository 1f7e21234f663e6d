"""Decides whether the rows of an unfinished prediction of an earlier release can be trusted."""

from __future__ import annotations


def lacks_row_checksums(release: object) -> bool:
    """Return whether a release stored no checksums, and so could lose rows on several nodes."""
    return release in ("0.1.0", "0.2.0", "0.3.0", "0.4.0")
