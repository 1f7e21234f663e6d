"""Compares what a model was trained with and what it meets later: splits, leaks and ranges."""
