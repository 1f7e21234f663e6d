"""Fits the transforms of `mpidl.task.transforms` to a bounded sample of the training data."""
