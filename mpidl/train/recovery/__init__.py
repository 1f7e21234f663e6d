"""Fault tolerance: continuing a run after ranks have failed."""
