"""Parses delimited and fixed-width text tables, in parallel on all ranks."""
