"""Prepares the fields of a dataset for a model: their axes, scales and weights."""
