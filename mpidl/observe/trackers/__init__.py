"""Experiment trackers: a process next to rank 0 sends them the records of metrics.jsonl."""
