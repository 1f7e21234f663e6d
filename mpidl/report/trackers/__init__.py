"""Experiment tracking: a separate process on rank 0's node sends metrics.jsonl to the tracker."""
