"""Snapshots: one rank's part of the state of a run, in memory."""
